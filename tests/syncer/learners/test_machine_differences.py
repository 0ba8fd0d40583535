"""Tests each row of the table of differences between machines. The date has its own tests, in test_run_date.py."""

import json
import logging
from dataclasses import replace
from types import SimpleNamespace
from typing import get_args

import datasets
import pytest
import torch
from peft import LoraConfig, get_peft_model
from tokenizers import Tokenizer, models
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

import hf_diloco
from hf_diloco import SyncerConfig
from hf_diloco.data.sources.fingerprint import probe_table
from hf_diloco.errors import ConfigError
from hf_diloco.integrations.shared.saving.model_files import model_files
from hf_diloco.learner.description import JoiningScript, frozen_of, is_declared, traits_of
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.model.vocabulary import tokenizer_traits
from hf_diloco.protocol.data_records import DataSpec, FileList, file_key
from hf_diloco.protocol.messages import Hello
from hf_diloco.protocol.syncer.membership.member_states import Connection
from hf_diloco.protocol.syncer.membership.members import Member
from hf_diloco.protocol.traits import CHECKPOINT_TRAIT, WEIGHTS_TRAIT, Trait
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.syncer.data.distribution import Distribution
from hf_diloco.syncer.learners.admission import RESULTS, JoinedRun, check_learner
from hf_diloco.syncer.learners.difference import Kind

pytestmark = [pytest.mark.fast, pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")]

HELLO = Hello(
    incarnation="a", host="", shapes=(("weight", (4, 4)),), constants_digest="", total_steps=10, num_shards=None,
    library_version=hf_diloco.__version__, global_step=0, held=(),
)  # fmt: skip
TEXTS = [f"{number}.5\n" for number in range(40)]
CRLF_TEXTS = [text.replace("\n", "\r\n") for text in TEXTS]
TOKENS = [list(range(number, number + 2 + number % 5)) for number in range(40)]
LIBRARIES = "Its libraries differ from those that the run began with: trl is 1.5.1 instead of 1.20.0."


class Run:
    """Admits learners to a run that was stored and loaded again."""

    def __init__(self, first):
        stored = json.dumps(RunSpec.from_first(SyncerConfig(), 0, first).to_dict())
        self.spec = RunSpec.from_dict(json.loads(stored))
        self.warnings = []
        self.members = {}
        tape = SimpleNamespace(record=lambda event: None, warn=lambda text, _: self.warnings.append(text))
        self.data = Distribution(self.spec, SimpleNamespace(send=lambda *_: None), tape)
        assert self.join(0, first) is None

    def join(self, learner_id, hello, *, awaits_stage=False, has_merged=False, **changes):
        """Return the reason for rejecting a learner, or let it train on an example."""
        hello = replace(hello, incarnation=repr((hello.data, changes)), **changes)
        run = JoinedRun(self.spec, self.data, self.members, awaits_stage, has_merged)
        admission = check_learner(run, learner_id, hello)
        self.warnings += admission.warnings + admission.advice
        if admission.rejection_reason is None:
            self.spec.complete_from(hello)
            if self.data.join(learner_id, replace(hello, data=admission.data), has_started=False):
                self.data.state.datasets[self.dataset_of(learner_id)].trained.add([(0, 1)])
        return admission.rejection_reason

    def dataset_of(self, learner_id):
        return self.data.state.readers[learner_id].dataset


def machine(edit=lambda model: None, *, lora=(), words="abc", added="xy", template="a\nb", **options):
    torch.manual_seed(0)
    sizes = {"vocab_size": 8, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    model = LlamaForCausalLM(LlamaConfig(**sizes, num_attention_heads=2, **options))
    with torch.no_grad():
        edit(model)
    parameters = ModelParameters(model if lora is None else get_peft_model(model, LoraConfig(**dict(lora))))
    vocabulary = models.WordLevel({word: number for number, word in enumerate(words)}, "a")
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=Tokenizer(vocabulary), chat_template=template)
    tokenizer.add_tokens(list(added))
    return replace(
        HELLO,
        shapes=tuple(parameters.shapes.items()),
        constants_digest=parameters.auxiliary_digest(),
        frozen=frozen_of(parameters),
        traits=traits_of(parameters, JoiningScript(total_steps=None, files=model_files(parameters, tokenizer))),
    )


@pytest.fixture(scope="module")
def first():
    return machine(id2label={0: "no", 1: "yes"})


def fine_tune(model):
    model.model.norm.weight.add_(2**-10)


def quantize(model):
    layer = model.model.layers[0].mlp.up_proj
    layer.weight = torch.nn.Parameter((layer.weight * 1000).to(torch.int8), requires_grad=False)
    model.config.quantization_config = {"quant_method": "bitsandbytes", "load_in_8bit": True}


@pytest.mark.parametrize(
    "options",
    [
        {"edit": torch.nn.Module.half},
        {"edit": torch.nn.Module.bfloat16},
        {"attn_implementation": "eager"},
        {"template": "a\r\nb"},
        {"lora": {"lora_alpha": 8.0, "target_modules": ["v_proj", "q_proj"]}},
        {"id2label": {"1": "yes", "0": "no"}},
    ],
)
def test_harmless_difference_is_accepted(first, options):
    run = Run(first)
    assert (run.join(1, machine(**options)), run.warnings) == (None, [])


@pytest.mark.parametrize(
    ("options", "clause"),
    [
        ({"id2label": {0: "NO", 1: "YES"}}, "label 0 is 'NO' instead of 'no'"),
        ({"id2label": {0: "no", 1: "ja"}}, "label 1 is 'ja' instead of 'yes'"),
        ({"added": "xz"}, "token 4 is 'z' instead of 'y'"),
        ({"template": "c"}, "the chat template's digest is"),
        ({"added": "xyz"}, "the number of tokens is 6 instead of 5"),
        ({"rope_parameters": {"rope_theta": 5e5}}, "the model's rope_theta is 500000 instead of 10000"),
        ({"lora": {"lora_dropout": 0.1}}, "the adapter's lora_dropout is 0.1 instead of 0"),
    ],
)
def test_other_objective_is_refused_unless_it_begins_a_stage(first, options, clause):
    run, other = Run(first), machine(**options)
    assert clause in run.join(1, other)
    assert (run.join(1, other, awaits_stage=True), run.warnings) == (None, [])


def test_table_has_every_kind_of_difference():
    assert RESULTS.keys() == {kind for part in get_args(Kind) for kind in get_args(part)}


@pytest.mark.parametrize(("shared", "own"), [("float32", "bfloat16"), ("bfloat16", "float32")])
def test_dtype_of_the_trained_weights_must_match_although_the_configurations_agree(shared, own):
    def holding(dtype):
        return machine(lambda model: model.to(getattr(torch, dtype)), lora=None, dtype="bfloat16")

    run = Run(holding(shared))
    reason = run.join(1, holding(own))
    assert f"the dtype of the trained weights is {own} instead of {shared}" in reason
    assert "load the model with dtype=torch.float32" in reason
    assert run.join(1, holding(shared)) is None
    assert (run.join(2, holding(own), awaits_stage=True), run.warnings) == (None, [])


@pytest.mark.parametrize(
    ("options", "clause"),
    [
        ({"id2label": {0: "yes", 1: "no"}}, "label 0 is 'yes' instead of 'no'"),
        ({"edit": lambda model: setattr(model.config, "label2id", {"no": 1})}, "label 1 is 'no' instead of 'yes'"),
        ({"id2label": {0: "YES", 1: "NO"}}, "label 0 is 'YES' instead of 'no'"),
        ({"id2label": {0: "no", 1: "maybe", 2: "yes"}}, "label 1 is 'maybe' instead of 'yes'"),
        ({"words": "acb"}, "token 1 is 'c' instead of 'b'"),
        ({"added": "yx"}, "token 3 is 'y' instead of 'x'"),
        ({"lora": {"lora_alpha": 16}}, "the adapter's lora_alpha is 16 instead of 8"),
        ({"lora": {"use_rslora": True}}, "the adapter's use_rslora is True instead of False"),
        ({"lora": {"alpha_pattern": {"q_proj": 2}}}, "the adapter's alpha_pattern is q_proj: 2 instead of None"),
        ({"edit": fine_tune}, "norm.weight' holds 1.00097656 (float32) instead of 1 (float32)"),
        ({"edit": quantize}, "the quantization is bitsandbytes int8 instead of none"),
    ],
)
def test_other_meaning_is_refused(first, options, clause):
    assert clause in Run(first).join(1, machine(**options), awaits_stage=True)


@pytest.mark.parametrize(("names", "is_accepted"), [("aAbbd", True), ("aAbdc", True), ("Aabbc", False)])
def test_labels_may_repeat_or_differ_only_in_case(names, is_accepted):
    def hello(names):
        traits = [Trait("labels", f"label {number}", name) for number, name in enumerate(names)]
        return replace(HELLO, traits=tuple(traits))

    assert (Run(hello("aAbbc")).join(1, hello(names), awaits_stage=True) is None) == is_accepted


def test_adapter_that_was_saved_and_loaded_is_accepted(tmp_path):
    settings = {"lora_alpha": 16, "use_rslora": True, "alpha_pattern": {"v_proj": 2, "q_proj": 4}}
    LoraConfig(**settings).save_pretrained(tmp_path)
    run = Run(machine(lora=settings))
    assert (run.join(1, machine(lora=LoraConfig.from_pretrained(tmp_path).to_dict())), run.warnings) == (None, [])


def test_other_revision_is_accepted_if_the_run_stores_all_weights():
    assert Run(machine(lora=None)).join(1, machine(fine_tune, lora=None)) is None


def test_other_libraries_are_accepted_and_named_in_a_refusal(first, monkeypatch, caplog):
    caplog.set_level(logging.INFO, "hf_diloco")
    clause = f"datasets is 1.0 instead of {datasets.__version__}"
    monkeypatch.setattr(datasets, "__version__", "1.0")
    run = Run(first)
    assert (run.join(1, machine()), run.warnings) == (None, [])
    assert clause in caplog.text
    assert clause in run.join(2, machine(words="cba"))


@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("tokenizer.json", lambda words: json.dumps({"model": {"vocab": [[word, -1.0] for word in words]}})),
        ("vocab.json", lambda words: json.dumps({word: number for number, word in enumerate(words)})),
        ("vocab.txt", "\n".join),
    ],
)
def test_large_vocabulary_may_rename_reserved_tokens_but_swap_none(name, write):
    def hello(words):
        return replace(HELLO, traits=tuple(tokenizer_traits({name: write(words).encode()})))

    words = [f"w{number}" for number in range(3000)]
    run = Run(hello(words))
    words[1000], words[2990] = "<tool>", "</tool>"
    assert "token 1000 is '<tool>' instead of 'w1000'" in run.join(1, hello(words))
    assert run.join(1, hello(words), awaits_stage=True) is None
    words[1100], words[1101] = words[1101], words[1100]
    assert "the digest of tokens 1024 to 1279 is" in run.join(1, hello(words))


def test_run_of_an_earlier_release_keeps_its_learners_and_then_accepts_another_dtype(first):
    run = Run(replace(first, frozen=None, traits=()))
    half = machine(torch.nn.Module.half)
    assert "only by that digest" in run.join(2, half)
    assert run.join(0, first) is None
    assert run.join(1, machine(lora={"lora_alpha": 16})) is None
    assert run.join(2, half) is None


def reader(collator=None, trl="1.20.0", **columns):
    rows = [dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True)]
    probe = probe_table(rows, collator)
    data = DataSpec(probe.fingerprints.current, "random", len(rows), 4, num_epochs=1, sample=probe.sample)
    return replace(HELLO, data=data, steps_from_epochs=True, traits=(Trait("library", "trl", trl),))


@pytest.mark.parametrize(("mode", "kept"), [("keep_start", slice(4)), ("keep_end", slice(-4, None))])
def test_releases_of_trl_share_their_examples(mode, kept):
    collator = SimpleNamespace(max_length=4, truncation_mode=mode)
    truncated = [tokens[kept] for tokens in TOKENS]
    newer = reader(input_ids=truncated, labels=truncated)
    older = reader(collator, input_ids=TOKENS, completion_mask=[[1] * len(tokens) for tokens in TOKENS])
    for one, other in ((newer, older), (older, newer)):
        run = Run(one)
        assert (run.join(1, other), run.join(0, other), run.warnings, len(run.data.coverage())) == (None, None, [], 1)
        assert "the column 'input_ids' differs" in run.join(2, reader(collator, input_ids=TOKENS[::-1]))


@pytest.mark.parametrize(
    "texts",
    [CRLF_TEXTS, [text.replace(".", ",") for text in TEXTS], TEXTS[20:] + TEXTS[:20]],
    ids=["line ends", "locale", "file order"],
)
def test_other_examples_are_refused_with_the_ways_to_overrule_that(texts):
    run, changed = Run(reader(text=TEXTS)), reader(text=texts, trl="1.5.1")
    refusals = run.join(0, changed), run.join(1, changed)
    assert len(run.data.coverage()) == 1
    assert (run.join(1, changed, has_own_data=True), len(run.data.coverage()), run.warnings) == (None, 2, [])
    for message in refusals:
        assert "HF_DILOCO_OWN_DATA=1" in message
        assert "the column 'text' differs, first seen at example 0" in message
        assert "HF_DILOCO_SAME_DATA=1" in message
        assert message.endswith(LIBRARIES)
    assert run.join(1, changed, declares_same_data=True) is None
    assert "HF_DILOCO_SAME_DATA has no effect on learner 1" in run.warnings[0]


def test_site_that_joins_first_leaves_room_for_one_common_dataset():
    run = Run(replace(reader(text=TEXTS), has_own_data=True))
    assert run.join(1, reader(text=CRLF_TEXTS)) is None
    assert "is not the run's" in run.join(2, reader(text=TEXTS[::-1]))


def test_stored_sites_return_without_a_declaration():
    run = Run(reader(text=TEXTS))
    run.data.join(1, reader(text=CRLF_TEXTS), has_started=True)
    assert (run.join(5, reader(text=CRLF_TEXTS)), run.join(6, reader(text=TEXTS))) == (None, None)


@pytest.mark.parametrize("learner_id", [0, 1], ids=["restart", "replacement"])
def test_run_by_steps_changes_its_dataset_only_with_a_stage(learner_id):
    original, changed = (replace(reader(text=texts), steps_from_epochs=False) for texts in (TEXTS, CRLF_TEXTS))
    run = Run(original)
    assert "seed every split" in run.join(learner_id, changed)
    assert run.join(learner_id, changed, awaits_stage=True) is None


def test_data_may_be_fixed_before_any_is_trained():
    run = Run(reader(text=TEXTS))
    run.data.state.datasets[run.dataset_of(0)].trained.remove([(0, 1)])
    assert (run.join(0, reader(text=TEXTS[1:])), len(run.data.coverage())) == (None, 1)


UNDIVIDED = replace(HELLO, why_undivided="the sampler has no length")


@pytest.mark.parametrize(
    ("first", "second", "is_refused"),
    [
        (UNDIVIDED, UNDIVIDED, True),
        (UNDIVIDED, replace(reader(text=TEXTS), steps_from_epochs=False), True),
        (replace(reader(text=TEXTS), steps_from_epochs=False), UNDIVIDED, True),
        (UNDIVIDED, replace(UNDIVIDED, has_own_data=True), False),
        (UNDIVIDED, HELLO, False),
        (HELLO, UNDIVIDED, False),
    ],
    ids=["both", "the run", "the learner", "declared", "turned off", "run without distribution"],
)
def test_second_reader_of_undivided_data_needs_a_declaration(first, second, is_refused):
    run = Run(first)
    run.members[0] = Member(0, "a", [])
    assert ("the same examples as learner 0" in (run.join(1, second) or "")) == is_refused


@pytest.mark.parametrize("learner_id", [0, 1], ids=["restart", "replacement"])
def test_new_reader_of_undivided_data_needs_a_checkpoint(learner_id):
    run = Run(UNDIVIDED)
    assert "Unless it resumes from a checkpoint" in run.join(learner_id, UNDIVIDED, has_merged=True)
    assert run.join(learner_id, UNDIVIDED, has_merged=True, resumed_at=4) is None


def test_partition_that_cannot_be_divided_has_one_reader():
    hello = replace(UNDIVIDED, num_shards=2, has_own_data=True)
    run = Run(hello)
    run.members[0] = Member(0, "a", [])
    assert run.join(1, hello, has_merged=True) is None
    assert "HF_DILOCO_LEARNER_ID=1" in run.join(2, hello)


@pytest.mark.parametrize("has_sample", [True, False], ids=["sample", "fingerprint of an earlier release"])
@pytest.mark.parametrize("learner_id", [0, 1])
def test_declared_data_is_shared_if_its_length_fits(learner_id, has_sample):
    original = reader(text=TEXTS)
    run = Run(original if has_sample else replace(original, data=original.data._replace(sample=None)))
    assert "instead of 40" in run.join(learner_id, reader(text=TEXTS[1:]), declares_same_data=True)
    assert "SAME_DATA" not in run.join(0, reader(text=TEXTS[1:]))
    assert run.join(learner_id, reader(text=CRLF_TEXTS), declares_same_data=True) is None
    assert (run.dataset_of(learner_id), run.warnings) == (original.data.dataset, [])


def test_declaration_never_guesses_between_sites():
    run = Run(reader(text=TEXTS))
    run.join(1, reader(text=TEXTS[::-1]), has_own_data=True)
    own, changed = run.dataset_of(1), reader(text=CRLF_TEXTS[::-1])
    assert "the run has 2 that would fit" in run.join(2, changed, declares_same_data=True)
    assert (run.join(1, changed, declares_same_data=True), run.dataset_of(1)) == (None, own)


@pytest.mark.parametrize("removed", [0, 17, 39])
@pytest.mark.parametrize("connection", [Connection.ABSENT, Connection.CONNECTED, Connection.LEFT])
def test_new_machine_cannot_resume_epochs_with_an_example_removed(removed, connection):
    run = Run(reader(input_ids=TOKENS))
    run.members[0] = Member(0, "a", [], connection=connection)
    reason = run.join(1, reader(input_ids=TOKENS[:removed] + TOKENS[removed + 1 :]), has_own_data=True) or ""
    assert ("it has 39 examples instead of 40" in reason) == (connection is Connection.ABSENT)


@pytest.mark.parametrize(
    ("column", "own", "other"),
    [
        ("input_ids", TOKENS, TOKENS[:1] + [[0, *row] for row in TOKENS[1:]]),
        ("label", range(40), range(39)),
        ("input_ids", [[1]] * 40, [[1]] * 39),
    ],
)
def test_other_site_may_join_while_the_first_is_absent(column, own, other):
    run = Run(reader(**{column: own}))
    run.members[0] = Member(0, "a", [], connection=Connection.ABSENT)
    assert run.join(1, reader(**{column: other}), has_own_data=True) is None


def test_second_reader_of_a_partition_is_told_the_remedy():
    hello = replace(reader(text=TEXTS), num_shards=2)
    run = Run(hello)
    run.members = {0: Member(0, "a", []), 1: Member(1, "a", [], connection=Connection.ABSENT)}
    run.join(3, hello)
    assert not run.warnings
    run.join(2, hello)
    run.members[3] = Member(3, "a", [])
    run.join(5, hello)
    misplaced, surplus = run.warnings
    assert "HF_DILOCO_LEARNER_ID=1" in misplaced
    assert "as learner 3 does. Set HF_DILOCO_NUM_SHARDS" in surplus


def test_declaration_keeps_partitions_apart():
    run = Run(replace(reader(text=TEXTS), num_shards=2))
    assert run.join(1, reader(text=TEXTS[::-1]), num_shards=2, has_own_data=True, declares_same_data=True) is None
    assert len(run.data.coverage()) == 2


def test_run_by_steps_returns_to_its_position_after_a_declaration():
    original, changed = (replace(reader(text=texts), steps_from_epochs=False) for texts in (TEXTS, CRLF_TEXTS))
    run = Run(original)
    run.join(0, changed, has_own_data=True)
    assert "restart the learner with the variable HF_DILOCO_SAME_DATA=1" in run.warnings[0]
    assert (run.join(0, changed, declares_same_data=True), run.dataset_of(0)) == (None, original.data.dataset)


def test_streamed_files_may_have_any_order_and_declared_content():
    def stream(names, content="rows"):
        files = FileList("shards", ("".join(map(file_key, names)),), ((f"0:{file_key('a')}", content),))
        return replace(HELLO, data=DataSpec(names + content, "stream", None, 4, shards=files))

    run = Run(stream("abc"))
    assert run.join(1, stream("cab")) is None
    assert run.join(2, stream("abc", "other rows"), declares_same_data=True) is None
    assert (len(run.data.coverage()), run.warnings) == (1, [])
    assert "no file of the same name and size" in run.join(3, stream("xyz"), declares_same_data=True)


def test_usual_loss_belongs_to_the_sources_and_their_weights():
    def stream(**weights):
        keys = tuple("".join(map(file_key, names)) for names in weights)
        samples = tuple((f"{index}:{file_key(names[0])}", "rows") for index, names in enumerate(weights))
        files = FileList("shards", keys, samples, weights=tuple(weights.values()))
        return replace(HELLO, data=DataSpec(repr(weights), "stream", None, 4, shards=files))

    run = Run(stream(ab=1))
    later = [stream(abc=1), stream(ab=0.7, xy=0.3), stream(xy=0.3, ab=0.7), stream(ab=0.5, xy=0.5)]
    for learner_id, hello in enumerate(later, 1):
        assert run.join(learner_id, hello) is None
    first, more_files, mixed, reordered, reweighted = map(run.data.mixture_of, range(5))
    assert len(run.data.coverage()) == 1
    assert run.dataset_of(0) == first == more_files != mixed == reordered != reweighted


def test_declaration_must_be_a_boolean(monkeypatch):
    for text, expected in {"": False, "0": False, "False": False, "1": True, "True": True}.items():
        monkeypatch.setenv("HF_DILOCO_SAME_DATA", text)
        assert is_declared("HF_DILOCO_SAME_DATA") is expected
    monkeypatch.setenv("HF_DILOCO_SAME_DATA", "please")
    with pytest.raises(ConfigError, match="Set it to 1 or 0"):
        is_declared("HF_DILOCO_SAME_DATA")


def loading(name, files, digest="other", origin="trained"):
    traits = [Trait("loading", CHECKPOINT_TRAIT, name), Trait("loading", WEIGHTS_TRAIT, files)]
    known = tuple(trait for trait in traits if trait.value)
    return replace(HELLO, traits=known, weights_digest=digest, weights_origin=origin)


@pytest.mark.parametrize(
    ("hello", "result"),
    [
        (loading("instruct", "b"), "refused"),
        (loading("", "none"), "refused"),
        (loading("base", "b"), "refused"),
        (loading("base", ""), "accepted"),
        (loading("instruct", ""), "refused"),
        (loading("copy", "", "first"), "accepted"),
        (loading("copy", "a"), "accepted"),
        (loading("base", "a"), "accepted"),
        (replace(loading("out/9", "b"), resumed_at=9), "accepted"),
    ],
    ids=["other", "scratch", "revision", "uncached", "no files", "equal", "random copy", "random head", "resumed"],
)
def test_another_checkpoint_of_the_same_shape_is_refused(hello, result):
    run = Run(loading("base", "a", "first"))
    refusal = run.join(1, hello, awaits_stage=True)
    assert ("refused" if refusal else "reported" if run.warnings else "accepted") == result
    assert all("base" in text and "another --run-dir" in text for text in [refusal, *run.warnings] if text)


@pytest.mark.parametrize(
    ("origin", "files", "hello", "is_refused"),
    [
        ("untrained", "", loading("other config", "", origin="untrained"), False),
        ("untrained", "", loading("other config", "", origin="unknown"), False),
        ("untrained", "", loading("instruct", ""), True),
        ("trained", "", loading("other config", "", origin="untrained"), True),
        ("replaced", "a", loading("copy", "a"), False),
        ("replaced", "a", loading("base", "b"), True),
        ("replaced", "", loading("base", ""), False),
        ("replaced", "", loading("instruct", ""), True),
        ("replaced", "", loading("other config", "", origin="untrained"), False),
        ("checkpoint", "a", loading("before the checkpoint", "b"), False),
    ],
)
def test_other_model_in_a_run_from_scratch_or_from_a_checkpoint(origin, files, hello, is_refused):
    resumed_at = 5 if origin in ("replaced", "checkpoint") else 0
    run = Run(replace(loading("base", files, "first", origin), resumed_at=resumed_at))
    assert ("another --run-dir" in (run.join(1, hello) or ""), run.warnings) == (is_refused, [])


def test_files_of_a_stream_change_only_while_no_other_learner_reads_it():
    def stream(names):
        files = FileList("shards", ("".join(map(file_key, names)),))
        return replace(HELLO, data=DataSpec(names, "stream", None, 4, shards=files))

    run = Run(stream("abc"))
    run.members[0] = Member(0, "a", [])
    assert run.join(1, stream("cab")) is None
    assert "has 1 files that learner 0 lacks" in run.join(2, stream("abd"))
    run.members[0] = Member(0, "a", [], connection=Connection.ABSENT)
    assert (run.join(2, stream("abd")), len(run.data.coverage())) == (None, 1)
