"""Selects the tests of `make test-regression`, which CI runs after `make test`. They do not need the extra `dev-long`.

The entries are files or functions, relative to `tests/`. As a script, this file prints them as arguments for pytest,
which fails if one of them does not exist. The longest tests come first, so that none of them runs alone at the end.
"""

NAMED_SEEDS = ("recipes/test_recipes.py", "fault_simulation/test_simulation.py", "pairs/test_pairs.py")
KILLS_OVER_RPC = (
    "distributed/faults/test_faults.py::test_learner_recovers_from_suspend_and_kill",
    "conformance/test_accelerate_loops.py::test_script_survives_a_kill_over_rpc",
)
STORED_RUNS = ("integrations/saving/test_stored_best_models.py", "cli/test_stored_runs.py")
SELECTED = NAMED_SEEDS + KILLS_OVER_RPC + STORED_RUNS
# These run whole ranges of seeds. `make test-simulation` has them.
LEFT_OUT = (
    "recipes/test_recipes.py::test_every_remedy_works_when_it_is_followed",
    "fault_simulation/test_simulation.py::test_many_runs_survive_random_faults_and_every_check_applies",
    "fault_simulation/test_simulation.py::test_no_ending_harms_the_model",
)


def is_regression(test_id: str, marks: set[str]) -> bool:
    """Return whether `make test-regression` runs a test that has these markers and is not part of `make test`."""
    function = test_id.removeprefix("tests/").partition("[")[0]
    if "extended" in marks or function in LEFT_OUT:
        return False
    return function in SELECTED or function.partition("::")[0] in SELECTED


if __name__ == "__main__":
    print(*(f"tests/{entry}" for entry in SELECTED))
