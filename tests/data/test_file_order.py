"""Tests that a stream of files is refused if it has other examples at the run's positions, and only then."""

import random
from dataclasses import replace

import datasets
import pytest
from data_world import World, hello, sharded
from test_file_reader import describe, first_epoch, generated, load, pack_pairs, write

from hf_diloco.data.leases.declaration import resolve_declaration
from hf_diloco.protocol.data_records import FileOrder, file_key
from hf_diloco.storage.migrations.file_keys import with_key_version

pytestmark = pytest.mark.fast


def pipeline(stream, buffer_size=200, seed=0, keeps=lambda row: row["id"] % 3):
    return stream.filter(keeps).shuffle(seed=seed, buffer_size=buffer_size)


def with_noise(row, generator=random.Random()):  # noqa: B008
    return {"noise": generator.random()}


HARMFUL = {
    "buffer": (lambda stream: pipeline(stream, buffer_size=400), "its shuffle buffer is 400 instead of 200"),
    "no shuffle": (lambda stream: stream.filter(lambda row: row["id"] % 3), "buffer is none instead of 200"),
    "filter": (lambda stream: pipeline(stream, keeps=lambda row: row["id"] % 3 != 1), "its filters"),
    "no filter": (lambda stream: stream.shuffle(seed=0, buffer_size=200), "its filters"),
    "later filter": (lambda stream: stream.shuffle(buffer_size=200).filter(lambda row: row["id"] % 3), "its filters"),
    "packing": (lambda stream: pipeline(stream).map(pack_pairs, batched=True), "its packing"),
}
HARMLESS = {
    "seed": lambda stream: pipeline(stream, seed=1),
    "equal part of the buffer": lambda stream: pipeline(stream, buffer_size=207),
    "tokenization": lambda stream: pipeline(stream).map(lambda rows: {"tokens": rows["id"]}, batched=True),
    "augmentation": lambda stream: pipeline(stream.map(with_noise)),
    "batched filter": lambda stream: stream.filter(
        lambda rows: [bool(number % 3) for number in rows["id"]], batched=True
    ).shuffle(buffer_size=200),
}


def refusal(before, after):
    """Return why a learner cannot join another that is training."""
    world = World(before, total_steps=10)
    world.data.join(0, hello("first", before), has_started=False)
    return world.data.why_reordered(1, hello("second", after), others=[0])


@pytest.mark.parametrize("name", [*HARMFUL, *HARMLESS])
def test_change_is_refused_exactly_if_it_moves_examples(tmp_path, name):
    edit, reason = HARMFUL.get(name) or (HARMLESS[name], None)
    before, after = pipeline(load(write(tmp_path / "here", [0, 1]))), edit(load(write(tmp_path / "there", [0, 1])))
    assert (first_epoch(before)[1] != first_epoch(after)[1]) == bool(reason)
    found = refusal(describe(before).spec, describe(after, batch_size=3, num_workers=2).spec)
    assert reason in found if reason else found is None


def test_other_held_out_rows_are_refused():
    assert "skips 40 rows of a file instead of 30" in refusal(*(describe(generated().skip(n)).spec for n in (30, 40)))


def test_source_keeps_its_order_in_a_mixture(tmp_path):
    web, code = load(write(tmp_path / "web")), load(write(tmp_path / "code", [10, 11]))
    alone, mixed = describe(pipeline(web)).spec, datasets.interleave_datasets([code, web], [0.5, 0.5], seed=0)
    assert refusal(alone, describe(pipeline(mixed)).spec) is None
    assert "its filters" in refusal(alone, describe(pipeline(mixed, keeps=lambda row: row["id"] % 2)).spec)


def test_order_is_compared_under_earlier_keys(tmp_path):
    sources = [describe(pipeline(load(write(tmp_path / "data")), buffer_size=size)) for size in (200, 400)]
    assert "shuffle buffer" in refusal(*(with_key_version(source, 1).spec for source in sources))


def test_filter_with_a_memory_is_left_alone_after_a_few_rows():
    seen = set()
    orders = describe(
        generated().filter(lambda row: row["id"] not in seen and not seen.add(row["id"]))
    ).spec.shards.orders
    assert {order.selection for order in orders} == {None}
    assert len(seen) <= 9 + 32


def test_script_may_repair_its_bad_rows():
    def script(function):
        return describe(generated().map(function).filter(lambda row: row["id"] % 3)).spec

    assert refusal(script(lambda row: {"share": 1 / (row["id"] % 50)}), script(dict)) is None


FILES = dict.fromkeys(["a", "b", "c"], 1000)


def with_selection(selection):
    return sharded(FILES, orders=(FileOrder(0, file_key("a"), selection=selection),) if selection else ())


def running(selection, seconds=5):
    world = World(with_selection(selection), total_steps=1000)
    world.files = FILES
    world.start(0, 0.25)
    world.run(until=seconds)
    return world


def admitted(world, learner_id, selection, **fields):
    """Let a learner join while no other is training, and return the reason if it is refused."""
    own = replace(hello(f"{learner_id} {selection}", with_selection(selection)), **fields)
    own = replace(own, data=resolve_declaration(world.data.state, learner_id, own).spec)
    if reason := world.data.why_reordered(learner_id, own, others=()):
        return reason
    world.data.join(learner_id, own, has_started=True)
    return None


def test_order_may_change_until_a_file_is_partly_trained():
    assert admitted(running("old", seconds=0.5), 0, "new") is None
    assert "its filters" in admitted(running("old"), 0, "new")


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_order_survives_a_restart_of_the_syncer(has_checkpoint):
    world = running("old")
    world.kill(0)
    if has_checkpoint:
        world.checkpoint()
    world.crash(0)
    world.run(until=6)
    assert "its filters" in admitted(world, 7, "new")
    assert admitted(world, 7, "old") is None


def test_run_without_a_stored_order_takes_that_of_its_next_learner():
    world = running(None)
    assert admitted(world, 0, "first") is None
    assert "its filters" in admitted(world, 0, "second")


def test_declared_order_does_not_replace_the_runs():
    world = running("old")
    assert admitted(world, 1, "new", declares_same_data=True) is None
    assert admitted(world, 0, "old") is None
    assert len(world.data.coverage()) == 1


def test_only_a_new_site_may_select_its_own_examples_from_the_same_files():
    world = running("old")
    assert "its filters" in admitted(world, 0, "new", has_own_data=True)
    assert "its filters" in admitted(world, 2, "new", has_own_data=True, num_shards=2)
    for learner_id, selection in [(1, "new"), (2, "new"), (0, "old"), (1, "new")]:
        assert admitted(world, learner_id, selection, has_own_data=True) is None
    assert [dataset.learner_ids for dataset in world.data.coverage()] == [(0,), (1, 2)]
