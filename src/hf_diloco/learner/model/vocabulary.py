"""Describes the tokenizer that a learner would export with its model.

A large vocabulary takes megabytes, and is described on every connection. So only the tokens that are most likely to
differ are spelled out: the added ones, those at both ends, and one of each block. Digests cover the rest.
"""

import itertools
from collections.abc import Iterator, Mapping

import msgspec
import xxhash

from hf_diloco.protocol.traits import Trait

_NUM_BLOCK_TOKENS = 256
# Vocabularies such as BERT's begin with about a thousand reserved tokens, which a script may rename.
_NUM_FIRST_TOKENS = 1024
_MAX_ADDED_TOKENS = 1024  # that are spelled out


class _AddedToken(msgspec.Struct):
    id: int
    content: str


class _TokenizerModel(msgspec.Struct):
    vocab: dict[str, int] | list[tuple[str, float]]  # Unigram lists its tokens in order, with their scores.


class _TokenizerFile(msgspec.Struct):
    model: _TokenizerModel
    added_tokens: tuple[_AddedToken, ...] = ()


def tokenizer_traits(files: Mapping[str, bytes]) -> Iterator[Trait]:
    """Describe the vocabulary and the chat template in the files that ``save_pretrained`` has written."""
    if template := files.get("chat_template.jinja"):
        yield Trait("tokenizer", "the chat template's digest", _digest(template.splitlines()))
    try:
        ordinary, added = _read_vocabulary(files)
    except msgspec.DecodeError:  # A custom tokenizer may use these file names for another format.
        return
    yield from _vocabulary_traits(ordinary, added)
    if not ordinary:
        for name in sorted(files):
            if name.endswith((".model", ".spm", ".tiktoken")):
                yield Trait("vocabulary", f"the digest of {name}", xxhash.xxh32_hexdigest(files[name]))


def _read_vocabulary(files: Mapping[str, bytes]) -> tuple[dict[int, str], dict[int, str]]:
    """Return the ordinary and the added tokens by their ids."""
    if "tokenizer.json" in files:
        saved = msgspec.json.decode(files["tokenizer.json"], type=_TokenizerFile)
        added = {token.id: token.content for token in saved.added_tokens}
        if isinstance(saved.model.vocab, dict):
            return _by_id(saved.model.vocab), added
        return dict(enumerate(token for token, _ in saved.model.vocab)), added
    added = _by_id(msgspec.json.decode(files.get("added_tokens.json", b"{}"), type=dict[str, int]))
    if "vocab.json" in files:
        return _by_id(msgspec.json.decode(files["vocab.json"], type=dict[str, int])), added
    lines = files.get("vocab.txt", b"").splitlines()
    return dict(enumerate(line.decode(errors="replace") for line in lines)), added


def _by_id(vocabulary: Mapping[str, int]) -> dict[int, str]:
    return {number: token for token, number in vocabulary.items()}


def _vocabulary_traits(ordinary: dict[int, str], added: dict[int, str]) -> Iterator[Trait]:
    tokens = ordinary | added
    ids = sorted(tokens)
    spelled_out = {
        *ids[:_NUM_FIRST_TOKENS],
        *ids[::_NUM_BLOCK_TOKENS],
        *sorted(ordinary)[-_NUM_BLOCK_TOKENS:],
        *sorted(added)[:_MAX_ADDED_TOKENS],
    }
    for number in sorted(spelled_out):
        yield Trait("vocabulary", f"token {number}", ascii(tokens[number]))
    for _, group in itertools.groupby(ids, lambda number: number // _NUM_BLOCK_TOKENS):
        block = list(group)
        # A digest cannot tell a renamed token from a moved one.
        if spelled_out.issuperset(block):
            continue
        digest = _digest([tokens[number] for number in block])
        yield Trait("vocabulary", f"the digest of tokens {block[0]} to {block[-1]}", digest)
    if ordinary:
        yield Trait("tokenizer", "the number of tokens", str(len(tokens)))


def _digest(value: object) -> str:
    # Unlike repr(), ascii() does not depend on the version of Unicode that Python knows.
    return xxhash.xxh32_hexdigest(ascii(value).encode())
