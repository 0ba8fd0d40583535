"""A diffusers-style training script with a frozen encoder, EMA or LoRA, and checkpoint rotation."""

import argparse
import math
import os
import shutil

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from diffusers import DDPMScheduler, UNet2DModel
from diffusers.loaders import PeftAdapterMixin
from diffusers.optimization import get_scheduler
from diffusers.training_utils import EMAModel
from recording import TrainedBatches
from torch.utils.data import DataLoader


class UNet(UNet2DModel, PeftAdapterMixin):
    pass


def make_unet():
    set_seed(0)
    blocks = {"down_block_types": ["DownBlock2D"], "up_block_types": ["UpBlock2D"], "block_out_channels": [8]}
    return UNet(sample_size=4, in_channels=2, out_channels=2, layers_per_block=1, norm_num_groups=2, **blocks)


def main(args):
    accelerator = Accelerator()
    unet = make_unet()
    encoder = torch.nn.Conv2d(3, 2, 2, stride=2).requires_grad_(False)
    if args.lora:
        from peft import LoraConfig

        unet.requires_grad_(False)
        unet.add_adapter(LoraConfig(r=2, lora_alpha=8, target_modules=["to_q", "to_v"]))
    ema = None if args.lora else EMAModel(unet.parameters())
    noise_scheduler = DDPMScheduler()
    optimizer = torch.optim.AdamW([one for one in unet.parameters() if one.requires_grad], lr=1e-2)
    dataloader = DataLoader(list(enumerate(torch.randn(192, 3, 8, 8))), batch_size=4, shuffle=True)
    steps_per_epoch = math.ceil(len(dataloader) / accelerator.num_processes)
    max_train_steps = args.num_train_epochs * steps_per_epoch
    lr_scheduler = get_scheduler(
        args.lr_scheduler, optimizer, num_warmup_steps=0, num_training_steps=max_train_steps * accelerator.num_processes
    )
    unet, optimizer, dataloader, lr_scheduler = accelerator.prepare(unet, optimizer, dataloader, lr_scheduler)

    def checkpoints():
        names = [name for name in os.listdir(args.output_dir) if name.startswith("checkpoint")]
        return sorted(names, key=lambda name: int(name.split("-")[1]))

    os.makedirs(args.output_dir, exist_ok=True)
    global_step = 0
    if found := checkpoints():
        global_step = int(found[-1].split("-")[1])
        accelerator.print(f"Resuming from step {global_step}")
        accelerator.load_state(os.path.join(args.output_dir, found[-1]))

    trained = TrainedBatches(accelerator, optimizer)
    for _ in range(global_step // steps_per_epoch, args.num_train_epochs):
        for numbers, images in dataloader:
            trained.add(examples=numbers.tolist(), rate=lr_scheduler.get_last_lr()[0])
            with accelerator.accumulate(unet):
                latents = encoder(images)
                noise = torch.randn_like(latents)
                timesteps = torch.randint(0, 1000, (len(latents),))
                prediction = unet(noise_scheduler.add_noise(latents, noise, timesteps), timesteps).sample
                accelerator.backward(torch.nn.functional.mse_loss(prediction, noise))
                accelerator.clip_grad_norm_(unet.parameters(), 1.0)
                optimizer.step()
                lr_scheduler.step()
                optimizer.zero_grad()
            if ema:
                ema.step(unet.parameters())
            global_step += 1
            if global_step % 3 == 0 and accelerator.is_main_process:
                for name in checkpoints()[:-1]:
                    shutil.rmtree(os.path.join(args.output_dir, name))
                accelerator.save_state(os.path.join(args.output_dir, f"checkpoint-{global_step}"))
            if global_step >= max_train_steps:
                break

    accelerator.wait_for_everyone()
    if accelerator.is_main_process:
        unet = accelerator.unwrap_model(unet)
        if args.lora:
            unet.save_lora_adapter(args.output_dir)
        else:
            unet.save_pretrained(args.output_dir)
            ema.copy_to(unet.parameters())
            unet.save_pretrained(os.path.join(args.output_dir, "ema"))
    accelerator.end_training()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--output_dir", default="out")
    parser.add_argument("--num_train_epochs", type=int, default=2)
    parser.add_argument("--lr_scheduler", default="constant")
    parser.add_argument("--lora", action="store_true")
    main(parser.parse_args())
