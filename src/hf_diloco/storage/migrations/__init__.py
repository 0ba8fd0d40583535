"""Converts what earlier releases have stored, as it is loaded. No other package knows an earlier release or format.

| Module | Converts | Called by |
|---|---|---|
| ``checkpoints`` | The metadata of a checkpoint, also in a mirror | ``storage/checkpoint.py`` |
| ``settings`` | ``config.json``, and the settings in checkpoints and on the tape | ``storage/run_directory.py`` |
| ``events`` | The lines of the event tape | ``storage/events.py`` |
| ``arithmetic`` | Nothing, but names the release that replays an old tape | ``tools/simulate/recording.py`` |
| ``recipe`` | A run without a recipe | ``checkpoints`` |
| ``bad_rows`` | Rows that were skipped one by one | ``checkpoints``, ``events`` |
| ``runs``, ``scores`` | What needs the other files of a run | ``storage/saved_run.py`` |
| ``streams``, ``file_keys`` | The keys of a stream's files, which need a learner's data | Both sides, at a join |
| ``frozen_digests`` | The digest of the base model, which needs a learner's model | Both sides, at a join |
| ``frozen_parameters`` | Nothing, but lets a loop join without its frozen parameters | ``integrations/loop/`` |
| ``adapter_statistics`` | Nothing, but drops statistics that a run lacks | ``storage/global_model/`` |
| ``directory`` | The small files of a run directory | Their readers |
| ``learner_checkpoints`` | Our entries in Trainer's checkpoints | ``integrations/trainer/`` |

Each of the first three ends with its chain of steps, ordered by format. ``chain`` lists the formats and runs the steps.
A conversion never writes a file, so reading a run leaves it unchanged. A resumed run stores today's format.
"""
