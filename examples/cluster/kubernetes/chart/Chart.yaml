apiVersion: v2
name: hf-diloco
description: A Decoupled DiLoCo run, with one Job for the syncer and one for each learner
version: 0.16.0
kubeVersion: ">=1.29.0-0" # for podReplacementPolicy
