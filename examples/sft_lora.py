"""Fine-tune a language model with TRL's SFTTrainer and LoRA, standalone or as a learner in a Decoupled DiLoCo run.

The callback turns a plain SFT script into a learner and distributes the data. Only the adapter is synchronized
and exported to ``RUN_DIR/model``. Requires ``pip install trl peft``.

    RECIPE="--model_name_or_path HuggingFaceTB/SmolLM2-135M-Instruct --dataset_name trl-lib/Capybara --use_peft"
    RECIPE="$RECIPE --per_device_train_batch_size 2 --gradient_accumulation_steps 4"
    python examples/sft_lora.py $RECIPE --output_dir out
    hf-diloco launch --num-learners 2 examples/sft_lora.py $RECIPE --output_dir out
"""

from datasets import load_dataset
from trl import ModelConfig, ScriptArguments, SFTConfig, SFTTrainer, TrlParser, get_peft_config

from hf_diloco import DiLoCoCallback, last_checkpoint


def main() -> None:
    parser = TrlParser((ScriptArguments, SFTConfig, ModelConfig))
    script_args, training_args, model_args = parser.parse_args_and_config()
    dataset = load_dataset(script_args.dataset_name, name=script_args.dataset_config)
    trainer = SFTTrainer(
        model=model_args.model_name_or_path,
        args=training_args,
        train_dataset=dataset[script_args.dataset_train_split],
        peft_config=get_peft_config(model_args),
        callbacks=[DiLoCoCallback()],
    )
    trainer.train(resume_from_checkpoint=last_checkpoint(trainer.args.output_dir))
    trainer.save_state()  # marks training as finished, so that the next run does not resume from this directory
    trainer.save_model()


if __name__ == "__main__":
    main()
