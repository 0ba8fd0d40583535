"""Builds a pre-training corpus without a network, from the source code that is installed beside this Python."""

import hashlib
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import torch
from tokenizers import Tokenizer, models, pre_tokenizers, trainers

_SUFFIXES = {".py", ".pyi", ".pyx", ".h", ".hpp", ".cuh", ".rst", ".md"}
# These hold generated files, or near copies of each other.
_REPETITIVE = ("transformers/models/", "ATen/ops/", "_pb2", "_vendor", "/nvidia/")
_FILE_BYTES = range(1000, 300_000)
_MAX_MEAN_LINE_LENGTH = 100
_NUM_TOKENIZER_FILES = 600
_HELD_OUT_SHARE = 0.02


class Blocks(torch.utils.data.Dataset):
    """The tokens of a file, in examples of ``context`` tokens."""

    def __init__(self, path: Path, context: int) -> None:
        ids = np.load(path, mmap_mode="r")
        self._blocks = ids[: len(ids) // context * context].reshape(-1, context)

    def __len__(self) -> int:
        return len(self._blocks)

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        ids = torch.from_numpy(self._blocks[index].astype(np.int64))
        return {"input_ids": ids, "labels": ids}


def held_out_sample(folder: Path, context: int, num_examples: int) -> torch.utils.data.Subset:
    """Return held-out examples that are spread over all files."""
    blocks = Blocks(folder / "held_out.npy", context)
    stride = max(len(blocks) // num_examples, 1)
    return torch.utils.data.Subset(blocks, range(0, len(blocks), stride)[:num_examples])


def build_corpus(folder: Path, num_characters: int, vocab_size: int) -> None:
    """Write ``train.npy`` and ``held_out.npy``, unless they exist. Whole files are held out."""
    if (folder / "train.npy").exists():
        return
    texts = []
    for text in _distinct_texts():
        texts.append(text)
        num_characters -= len(text)
        if num_characters <= 0:
            break
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(vocab_size=vocab_size, initial_alphabet=alphabet, show_progress=False)
    tokenizer.train_from_iterator(texts[:_NUM_TOKENIZER_FILES], trainer)
    num_held_out = max(round(_HELD_OUT_SHARE * len(texts)), 1)
    folder.mkdir(parents=True, exist_ok=True)
    np.save(folder / "held_out.npy", _tokenized(tokenizer, texts[:num_held_out]))
    np.save(folder / "train.npy", _tokenized(tokenizer, texts[num_held_out:]))


def describe_corpus(folder: Path) -> str:
    """Return the size and a checksum of the training tokens. Losses are comparable only on the same corpus."""
    ids = np.load(folder / "train.npy", mmap_mode="r")
    return f"{len(ids) / 1e6:.1f} M tokens, {hashlib.sha256(ids).hexdigest()[:8]}"


def _distinct_texts() -> Iterator[str]:
    """Yield source files in an order that is random, but the same for the same installation."""
    packages = Path(torch.__file__).parents[1]
    roots = {packages, Path(sysconfig.get_path("stdlib"))}
    paths = {path for root in roots for path in root.rglob("*") if path.suffix in _SUFFIXES}
    seen = set()
    for path in sorted(paths, key=lambda path: hashlib.sha256(bytes(path)).digest()):
        if any(part in path.as_posix() for part in _REPETITIVE):
            continue
        if not path.is_file() or path.stat().st_size not in _FILE_BYTES:
            continue
        text = path.read_text(encoding="utf-8", errors="ignore")
        if text not in seen and len(text) < _MAX_MEAN_LINE_LENGTH * text.count("\n"):
            seen.add(text)
            yield text


def _tokenized(tokenizer: Tokenizer, texts: list[str], batch_size: int = 2000) -> np.ndarray:
    pieces = []
    for start in range(0, len(texts), batch_size):
        encodings = tokenizer.encode_batch_fast(texts[start : start + batch_size])
        pieces += [np.array(encoding.ids, np.uint16) for encoding in encodings]
    return np.concatenate(pieces)
