"""Selects the tests of `make test`: the unit tests, one real run through each integration, and a few simulation seeds.

The entries are the starts of test ids, relative to `tests/`. `make test-all` also runs the tests that are left out.
"""

# These start no processes, but train with Trainer or Accelerate, or work on whole runs.
WHOLE_RUNS = (
    "benchmarking/test_quality_benchmark.py",
    "benchmarking/test_race_benchmark.py",
    "cli/test_stored_runs.py",
    "data/test_data_protocol.py",
    "data/test_file_protocol.py",
    "data/test_quarantine.py",
    "data/test_random_corpora.py",
    "integrations/",
    "pairs/",
    "protocol/rounds/test_rounds_liveness.py",
    "protocol/rounds/test_rounds_traces.py",
    "syncer/learners/test_one_progress.py",
    "tools/simulate/",
    "whole/",
)
UNIT_TESTS_AMONG_THEM = (
    "integrations/saving/test_adapter_export.py",
    "integrations/setup/test_arguments.py",
    "integrations/setup/test_lookahead.py",
    "tools/simulate/test_plan.py",
)
SAMPLE_RUNS = (
    "conformance/test_accelerate_loops.py::test_no_trainer_script_matches_ddp",
    "distributed/training/test_values.py::test_single_learner_matches_plain_training",
    "integrations/loop/test_accelerate_loop.py::test_single_learner_equals_plain_training",
    "fault_simulation/test_simulation.py::test_runs_survive_random_faults_and_a_seed_repeats_its_schedule",
)


def is_quick(test_id: str, marks: set[str]) -> bool:
    """Return whether `make test` runs a test that has these markers."""
    name = test_id.removeprefix("tests/")
    if "long" in marks:
        return False
    if name.startswith(UNIT_TESTS_AMONG_THEM + SAMPLE_RUNS):
        return True
    return "fast" in marks and not name.startswith(WHOLE_RUNS)
