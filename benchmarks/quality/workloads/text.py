"""The text of the quality benchmarks, in characters or in BPE tokens.

- "english" is a dictionary (Debian's dict-gcide).
- "torch" and "more_torch" are the sources of PyTorch. A name that ends in ".py" is a pattern of files among them.
- "debian" mixes the dictionary with the documentation and the core of Linux (Debian's linux-source-6.1).
"""

import gzip
import os
import re
import tarfile
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path

import torch
from tokenizers import ByteLevelBPETokenizer
from torch import Tensor

SEQUENCE_LENGTH = 32
NUM_CHARACTERS = 128
CACHE = Path(__file__).parents[3] / "build" / "quality"  # tokenized text and pre-trained models
_PACKAGES = {
    "dict-gcide": Path("/usr/share/dictd/gcide.dict.dz"),
    "linux-source-6.1": Path("/usr/src/linux-source-6.1.tar.xz"),
}
_LINUX_FILES = re.compile(r"[^/]+/(Documentation/(?!translations/).*\.rst|(block|fs|kernel|lib|mm|security)/.*\.c)")
# These are enough for one pass of the longest run.
_NUM_BPE_CHUNKS = {"english": 9500, "torch": 1000, "more_torch": 5000, "debian": 52_000}
_NUM_HELD_OUT = 40_000  # sequences of a corpus
_CHUNK = 2048  # characters; a chunk is either trained on or held out


def sequences(name: str, vocab_size: int) -> tuple[Tensor, Tensor]:
    """Return the training and the held-out rows of a text. A row has one token more than ``SEQUENCE_LENGTH``."""
    return _library_sequences(name) if name.endswith(".py") else _corpus_sequences(name, vocab_size)


def dictionary() -> bytes:
    return gzip.decompress(_installed("dict-gcide").read_bytes())


def stored(name: str, compute: Callable[[], Tensor]) -> Tensor:
    """Return a tensor that is computed only once in a checkout."""
    path = CACHE / f"{name}.pt"
    if not path.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        unfinished = path.with_suffix(f".{os.getpid()}")
        torch.save(compute(), unfinished)
        unfinished.replace(path)
    return torch.load(path)


@cache
def shuffled(length: int, seed: int) -> Tensor:
    return torch.randperm(length, generator=torch.Generator().manual_seed(seed))


@cache
def _library_sequences(pattern: str) -> tuple[Tensor, Tensor]:
    """Return training and held-out sequences from some source files of PyTorch, whose version is pinned."""
    paths = sorted(Path(torch.__file__).parent.glob(pattern))
    text = " ".join(word for path in paths for word in path.read_text("ascii", errors="ignore").split())
    chunks = [text[start : start + _CHUNK] for start in (_CHUNK * shuffled(len(text) // _CHUNK, 0)[:1500])]
    windows = [torch.tensor(list(chunk.encode())).unfold(0, SEQUENCE_LENGTH + 1, SEQUENCE_LENGTH) for chunk in chunks]
    return torch.cat(windows[len(windows) // 5 :]), torch.cat(windows[: len(windows) // 5])


def _installed(package: str) -> Path:
    if not _PACKAGES[package].exists():
        raise SystemExit(f"{_PACKAGES[package]} is missing. Install it with `apt-get install {package}`.")
    return _PACKAGES[package]


def _linux() -> bytes:
    with tarfile.open(_installed("linux-source-6.1"), "r|xz") as archive:
        files = (member for member in archive if member.isfile() and _LINUX_FILES.fullmatch(member.name))
        return b" ".join(archive.extractfile(member).read() for member in files)


@cache
def _corpus_chunks(name: str) -> Tensor:
    """Return a corpus as shuffled rows of characters."""
    if name == "english":
        text = dictionary()
    elif name == "debian":
        text = dictionary() + _linux()
    else:
        paths = sorted(Path(torch.__file__).parent.glob("**/*.py"))
        text = " ".join(path.read_text("ascii", errors="ignore") for path in paths).encode()
    tokens = torch.frombuffer(bytearray(b" ".join(text.split())), dtype=torch.uint8).clamp(max=NUM_CHARACTERS - 1)
    chunks = tokens.unfold(0, _CHUNK + 1, _CHUNK + 1)
    return chunks[shuffled(len(chunks), 0)]


def _texts(name: str, num_chunks: int) -> list[str]:
    return [chunk.numpy().tobytes().decode() for chunk in _corpus_chunks(name)[:num_chunks]]


def _bpe_tokens(name: str, vocab_size: int) -> Tensor:
    """Encode a corpus with a tokenizer that has seen prose and code, so that either leaves some tokens rare."""
    tokenizer = ByteLevelBPETokenizer()
    sample = _texts(name, 1000) if name == "debian" else _texts("english", 800) + _texts("torch", 200)
    tokenizer.train_from_iterator(sample, vocab_size=vocab_size, show_progress=False)
    encode_word = cache(lambda word: tokenizer.encode(f" {word}").ids)
    words = " ".join(_texts(name, _NUM_BPE_CHUNKS[name])).split()
    return torch.tensor([token for word in words for token in encode_word(word)], dtype=torch.int32)


@cache
def _corpus_sequences(name: str, vocab_size: int) -> tuple[Tensor, Tensor]:
    """Return the training and held-out sequences of a corpus."""
    if vocab_size == NUM_CHARACTERS:
        chunks, num_held_out = _corpus_chunks(name), _NUM_HELD_OUT
    else:
        chunks = stored(f"{name}-{vocab_size}", partial(_bpe_tokens, name, vocab_size))[None]
        num_held_out = _NUM_HELD_OUT // 8
    rows = chunks.unfold(1, SEQUENCE_LENGTH + 1, SEQUENCE_LENGTH).flatten(0, 1).long()
    return rows[num_held_out:], rows[:num_held_out]
