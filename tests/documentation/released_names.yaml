# The names that the manual of the last release shows. Programs that use them must keep working.
hf-diloco launch: >
  --num-learners --run-dir --epochs --gpus-per-learner --nproc-per-learner --max-restarts --shutdown-seconds
  --grace-seconds --listen --advertise --transport --report-to --metrics-port --resume --rollback-to --skip-data
  --weights --restart --accelerate-config --module -m --no-attach --env --backend --ray-address --nodes-per-learner
  --cpus-per-learner --wait-for-resources --no-upload --attach --help-all
hf-diloco join: >
  --token-file --learner-id --accelerate-config --nproc-per-learner --module -m --max-restarts --shutdown-seconds
  --grace-seconds --no-attach --state-dir --epochs --gpus-per-learner --attach --stopped-exit-code
  --no-syncer-exit-code --transport
hf-diloco plan: >
  --num-learners --learners --step-seconds --bandwidth-mbps --upload-mbps --line-mbit --syncer-bandwidth-mbps
  --syncer-line-mbit --round-trip-ms --syncer-memory-gb --syncer-cores --nproc-per-learner --spot --lora-rank
  --download-mbps --job-steps --gradient-accumulation-steps --muon --price-per-gb --details --help-all
hf-diloco syncer: >
  --listen --run-dir --rollback-to --go-back-to --skip-data --accelerate-config --advertise --report-to --metrics-port
  --no-tls --extend --print-log --epochs --stopped-exit-code --weights --help-all --transport --preset --num-fragments
  --sync-every --min-quorum --expected-learners --start-timeout-seconds --overlap-steps --grace-fraction
  --max-grace-seconds --merge --on-arrival --outer-lr --outer-momentum --outer-boost --damping --wire-format
  --total-steps --data-shards --num-shards --max-quarantined --eval-every --finish-wait-seconds
  --heartbeat-timeout-seconds --link-timeout-seconds --checkpoint-every-seconds --keep-checkpoints --save-every
  --rollback-window-seconds --mirror --mirror-every-seconds --linger-seconds --max-open-rounds --local-mix
  --syncer-shards --max-skipped-fraction --weight-decay-exponent --total-tokens --lr-scale --outer-optimizer
  --recipe-learners --recipe-batch-size
hf-diloco token: >

hf-diloco shard: >
  --index --shard-dir --listen --advertise --token-file --stopped-exit-code --outer-optimizer --merge --transport
hf-diloco status: >
  --watch --json --join
hf-diloco stop: >
  --timeout-seconds
hf-diloco evict: >
  --reason --undo
hf-diloco reset: >

hf-diloco branch: >
  --at --weights
hf-diloco report: >
  --out
hf-diloco doctor: >
  --transport
hf-diloco replay: >
  --run-dir --accelerate-config --module -m --outer-optimizer --merge --transport
hf-diloco export: >
  --checkpoint --force --weights
hf-diloco simulate: >
  --methods --days --num-seeds --json --csv --tape --plot --num-chips --chips-per-slice --num-learners --step-seconds
  --hours-between-slowdowns --slowdown --slowdown-seconds --chip-hours-between-failures --elastic --away-seconds
  --shrink-seconds --grow-seconds --restart-seconds --num-scavenged-learners --scavenged-hours --num-sites
  --bandwidth-gbps --line-gbits --num-parameters
hf-diloco chaos: >
  --num-learners --minutes --every-seconds --seed --kinds --compare --no-compare --run-dir --accelerate-config
  --module -m --step-seconds --help-all --transport
hf-diloco guard: >
  --shutdown-seconds --grace-seconds --stopped-exit-code
SyncerConfig: >
  preset num_fragments sync_every min_quorum expected_learners start_timeout_seconds overlap_steps grace_fraction
  max_grace_seconds merge on_arrival outer_lr outer_momentum outer_boost damping wire_format total_steps num_shards
  max_quarantined eval_every finish_wait_seconds link_timeout_seconds checkpoint_every_seconds keep_checkpoints
  save_every rollback_window_seconds mirror mirror_every_seconds linger_seconds max_open_rounds local_mix
  syncer_shards max_skipped_fraction weight_decay_exponent total_tokens lr_scale outer_optimizer recipe_learners
  recipe_batch_size
DiLoCoPlugin: >
  syncer learner_id token_file token num_shards join_timeout_seconds lost_timeout_seconds drain_seconds
  shutdown_seconds hang_timeout_seconds transport epochs num_epochs total_steps warmup_keeps
variables: >
  HF_DILOCO_ADDRESS_FILE HF_DILOCO_DISTRIBUTE_DATA HF_DILOCO_DRAIN_SECONDS HF_DILOCO_EPOCHS
  HF_DILOCO_HANG_TIMEOUT_SECONDS HF_DILOCO_JOIN_TIMEOUT_SECONDS HF_DILOCO_KERNELS HF_DILOCO_LEARNER_ID
  HF_DILOCO_LEARNER_THREADS HF_DILOCO_LOG_LEVEL HF_DILOCO_LOST_TIMEOUT_SECONDS HF_DILOCO_NUM_EPOCHS
  HF_DILOCO_NUM_SHARDS HF_DILOCO_PROXY HF_DILOCO_RUN_DATE HF_DILOCO_SAME_DATA HF_DILOCO_SHARED_DIRECTORY
  HF_DILOCO_SHUTDOWN_SECONDS HF_DILOCO_SYNCER HF_DILOCO_SYNCER_SECRET HF_DILOCO_SYNCER_SECRET_FILE
  HF_DILOCO_SYNCER_THREADS HF_DILOCO_TOKEN HF_DILOCO_TOKEN_FILE HF_DILOCO_TOTAL_STEPS HF_DILOCO_TRANSPORT
  HF_DILOCO_WARMUP_KEEPS
learner metrics: >
  diloco/bytes_received diloco/bytes_sent diloco/damping_factor diloco/goodput diloco/learning_rate
  diloco/merged_fraction diloco/outer_step diloco/participants diloco/staleness diloco/steps_overwritten
run metrics: >
  seconds run_seconds stopped_seconds saving_seconds syncer_restarts outer_step total_steps total_tokens recipe_steps
  recipe_step recipe_total_steps recipe_batch_size total_epochs progress ends_in_seconds sync_every
  effective_sync_every syncer_cpu_busy syncer_disk_busy num_shards num_partitions num_fragments syncer_shards
  model_bytes learners_needed learners_here starts_in_seconds merges mean_participants bytes_received bytes_sent
  bytes_received_per_second bytes_sent_per_second projected_bytes eval_every eval_loss saved_model_loss mirror_step
  mirror_age_seconds peak_learners departed_learners departed_tokens_trained departed_tokens_merged tokens_planned
  tokens_undone time written_at participation batch_growth loss_spikes stopped_early seconds_since_merge step_seconds
  merges_damped examples_trained examples_repeated examples_unread examples_skipped files_skipped learner_finished
  learner_global_step learner_steps learner_loss learner_tokens_trained learner_tokens_merged learner_tokens_lost
  learner_tokens_overwritten learner_restarts learner_updates_late learner_updates_refused learner_resets
  learner_evicted learner_hung learner_tokens_per_second learner_mean_tokens_per_second learner_computing
  learner_learning_rate learner_sync_every learner_needed_bytes_per_second learner_upload_bytes_per_second
  learner_download_bytes_per_second learner_starting_seconds learner_training_seconds learner_finishing_seconds
status: >
  version address state seconds run_seconds stopped_seconds saving_seconds syncer_restarts outer_step total_steps
  total_tokens recipe_steps recipe_step recipe_total_steps recipe_batch_size total_epochs progress ends_in_seconds
  sync_every effective_sync_every bottleneck syncer_cpu_busy syncer_disk_busy num_shards num_partitions num_fragments
  syncer_shards wire_format offers_rpc run_date unavailable_shards model_bytes learners_needed learners_here
  starts_in_seconds merges last_participants mean_participants bytes_received bytes_sent bytes_received_per_second
  bytes_sent_per_second projected_bytes eval_every eval_loss evaluations best_evaluation saved_model_loss
  lowest_losses better_model script_results kept_models lost_scores setting_warnings mirror_step mirror_age_seconds
  mirror_error coverage overlap learners peak_learners departed_learners departed_tokens_trained
  departed_tokens_merged tokens_planned tokens_undone host pid time written_at participation participation_warning
  batch_growth outdated_tensors loss_spikes lasting_spike later_spike stopped_early skipped_batches
  evictions restored_steps seconds_since_merge stalled_because waits wait_notes automatic_settings step_seconds
  merges_damped damping_obstacles damping
learner status: >
  learner_id state finished note host global_step steps loss tokens_trained tokens_merged tokens_lost
  tokens_overwritten tokens_lost_by_reason restarts has_missed_steps updates_late updates_refused resets evicted hung
  tokens_per_second mean_tokens_per_second computing learning_rate wire_format sync_every needed_bytes_per_second
  upload_bytes_per_second download_bytes_per_second starting_seconds training_seconds finishing_seconds
hf_diloco: >
  DiLoCo DiLoCo.step DiLoCo.leave DiLoCo.learner_id DiLoCo.holds_global DiLoCo.global_step DiLoCo.metrics
  DiLoCo.state_dict DiLoCo.load_state_dict DiLoCoCallback DiLoCoCallback.attach DiLoCoPlugin DiLoCoPlugin.attach
  DiLoCoPlugin.read_token DiLoCoPlugin.address RayBackend Run Run.start Run.status Run.watch Run.wait Run.stop
  Run.request_stop RunResult RunResult.ok SyncerConfig last_checkpoint recipe_step shard_dataset errors.DiLoCoError
  errors.ConfigError errors.NoTrainableParametersError errors.UnsupportedError errors.JoinError
  errors.SyncerUnreachableError errors.UndeliveredWorkError errors.AuthenticationError errors.LearnerRefusedError
  errors.LearnerEvictedError errors.RunLostError errors.OtherRankError errors.MessageError errors.DiLoCoWarning
  storage.tape.read_events storage.tape.read_tape
