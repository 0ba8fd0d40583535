"""Sorted queues in a temporary file, so that a replay's memory does not depend on the length of the tape."""

import itertools
import sqlite3
import weakref
from collections import deque
from collections.abc import Iterator
from typing import Any

import msgspec

from hf_diloco.errors import DiLoCoError

Key = tuple[int, int, int]
_BATCH_SIZE = 4  # items that a queue keeps in memory


class Spool:
    """A temporary database that holds any number of queues. SQLite deletes its file when it is closed."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("", check_same_thread=False)
        weakref.finalize(self, self._database.close)
        self._numbers = itertools.count()
        self.execute("CREATE TABLE items (queue, a, b, c, item, PRIMARY KEY (queue, a, b, c)) WITHOUT ROWID")

    def queue(self, kind: Any) -> SpooledQueue[Any]:
        """Create a queue for items of a type that msgspec can serialize."""
        return SpooledQueue(self, next(self._numbers), kind)

    def execute(self, statement: str, *values: object) -> list[Any]:
        """Run a statement and return its rows. Raise ``DiLoCoError`` if the temporary directory is full."""
        try:
            return self._database.execute(statement, values).fetchall()
        except sqlite3.OperationalError as error:
            raise DiLoCoError(f"The tape cannot be sorted: {error}. Set TMPDIR to a disk with more space.") from error


class SpooledQueue[Item]:
    """A queue that returns its items in the order of their keys. Add all items before taking the first."""

    def __init__(self, spool: Spool, number: int, kind: Any) -> None:
        self._spool = spool
        self._number = number
        self._kind = kind
        self._loaded: deque[Item] = deque()
        self._loaded_until: Key | None = (-1, 0, 0)  # None once the last item has been loaded

    def put(self, key: Key, item: Item) -> None:
        """Add an item, replacing any with the same key."""
        row = (self._number, *key, msgspec.msgpack.encode(item))
        self._spool.execute("INSERT OR REPLACE INTO items VALUES (?, ?, ?, ?, ?)", *row)

    def count(self, a: int, b: int) -> int:
        """Return the number of items that were added with a key that starts with these two numbers."""
        query = "SELECT count(*) FROM items WHERE queue = ? AND a = ? AND b = ?"
        return int(self._spool.execute(query, self._number, a, b)[0][0])

    @property
    def first(self) -> Item | None:
        """The next item, or ``None`` if there is none left."""
        if not self._loaded and self._loaded_until is not None:
            items, self._loaded_until = self._load(self._loaded_until)
            self._loaded.extend(items)
        return self._loaded[0] if self._loaded else None

    def popleft(self) -> None:
        """Remove :attr:`first`."""
        self._loaded.popleft()

    def __iter__(self) -> Iterator[Item]:
        """Yield all items that were added, including those that have been removed."""
        after: Key | None = (-1, 0, 0)
        while after is not None:
            items, after = self._load(after)
            yield from items

    def _load(self, after: Key) -> tuple[list[Item], Key | None]:
        query = "SELECT a, b, c, item FROM items WHERE queue = ? AND (a, b, c) > (?, ?, ?) ORDER BY a, b, c LIMIT ?"
        rows = self._spool.execute(query, self._number, *after, _BATCH_SIZE)
        return [msgspec.msgpack.decode(row[3], type=self._kind) for row in rows], rows[-1][:3] if rows else None
