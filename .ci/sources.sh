# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash
# Read by plan.sh. A stage runs whenever a changed source file starts with one of its patterns here.
# The stage `schedule` fails for a source file that selects no stage.

source_table() {
  local h=include/scape d=include/scape/detail p=examples/pytorch/src/scape
  local i=$p/integrations c="$h/scape.@(h|cpp)$ $d/c/ $d/step/adamw_start cmake/ScapeC.cmake"
  cat <<END | sed '/^#/d'
# The C++ library
tests               $h/!(*nccl*|*cuda*).hpp$
tests               $d/comm/gloo/ examples/two_sites/!(*.cu)$
tests_extras        $h/optim/rotated_adam
asan                $d/@(checkpoint|directory|host)/ $h/@(checkpoint|workspace) \
                    $d/arithmetic/@(block_|mask|message_set|outliers|replica|residual|topk_key)
tsan                $h/@(comm/threads|context/host) $d/@(comm/threads/|host/background|base/comm_lock)
mpich_extras        $h/@(comm|hierarchy)/mpi $d/comm/mpi/
arm                 $d/host/@(simd|damping_tiles|stochastic_rounding)
arm_sve             $h/@(config|update_rule|optim/adam) $d/host/update
c_interface         $c
cuda_c_interface    $c
cuda_headers        $h/scape.cuh
cuda_kernels        $h/@(packed_bitmask|partitioned_topk_mask|bitmask/) $d/arithmetic/topk_key \
                    $d/cuda/@(*topk|tuning/|packed_bitmask|block_scores|range_table|launch|vector)
cuda_optimizer      $d/@(arithmetic|cuda|optimizer|step)/ $h/optim/@(sparse|make)_optimizer
cuda_processes      $h/@(comm|hierarchy)/nccl $d/comm/@(nccl/|sealed) $d/regroup/
cuda_steps          $d/cuda/!(*topk*|tuning/*|packed_bitmask*)$ $h/@(context/cuda|hierarchy|regroup) \
                    $d/@(arithmetic|geometry|optimizer|primitives|regroup|step)/ \
                    $h/@(direction_damping|global_mask|lagged_mask|single_buffer|sparse_|synchronize) \
                    $h/optim/@(sparse|hierarchical|make)_optimizer $d/comm/sealed $d/base/seal
cuda_communicator   $h/@(comm/nccl|hierarchy/nccl|context/cuda) $d/comm/!(gloo/*|mpi/*|threads/*)$
cuda_sites          $h/@(comm|hierarchy)/host_staged $d/comm/@(staging_engine|stream_guard)
cuda_sites_extras   $d/c/backend_staged examples/two_sites/*.cu
# The PyTorch package
pytorch             $p/!(integrations/*)$ $d/@(embedding|checkpoint/|optimizer/|step/) \
                    examples/pytorch/@(cpp/|time_steps|traffic|train)
pytorch_gpu         $p/@(_comm|_engine|_step|_watch)/ $d/embedding examples/pytorch/cpp/
pytorch_nvidia      $p/@(_comm/|_torch/c10d|_step/replica|_optimizer/regrouper)
migrations          $p/@(_state|_model)/ $d/checkpoint/ examples/pytorch/@(cpp|paci)/
frameworks          $i/!(megatron*|torchft*|torchtitan*)$ examples/pytorch/@(paci|finetune) \
                    $p/@(_state/|_torch/|amp|optimizer) $h/optim/rotated_adam \
                    $p/_optimizer/@(checkpointer|step_hooks|training) $p/_compare/
megatron            $i/@(megatron|_shared) $p/@(_state|_model)/ examples/pytorch/megatron bench/paper/
torchtitan          $i/@(torchtitan|torchft|_shared) $p/@(_state|_model)/
torchft             $i/torchft $p/@(_regroup|_comm)/ $p/_optimizer/@(regrouper|candidacy|joint_failure) \
                    $p/_state/failed $d/regroup/ examples/pytorch/elastic bench/recovery/
soak                $i/torchft $p/_regroup/ $p/_optimizer/regrouper
# Examples
tests               examples/@(quickstart|compose|paci|basis_rotation|support|train_gpt)/*pp$
tests_extras        examples/@(paci|basis_rotation|train_gpt)/*.@(c|h|?pp)$ \
                    bench/studies/!(*.md)$
c_interface         examples/c_interface/!(*nccl*)$
cuda_c_interface    examples/c_interface/!(*gloo*|*mpi*)$
cuda_compose        examples/compose/
cuda_recovery       examples/paci/*.cu examples/regroup/
cuda_examples       examples/@(nccl_multi_gpu|overlap|basis_rotation|support)/*.cu
# Benchmarks
bench               bench/collectives/!(nccl*|mpi*|gloo*)$ bench/primitives/@(bench_step|support)
bench_extras        bench/@(@(collectives|step)/@(mpi|gloo)|checkpoint/restart|primitives/bench_)
cuda_compose        bench/collectives/nccl
cuda_benchmarks     bench/@(primitives/cuda|step/nccl)/
cost_model          bench/scaling/
convergence         bench/@(convergence|ladder|rotation)/
convergence_extras  bench/time_to_loss/ bench/convergence/train_gpt
step_timer          bench/@(__init__|exchange/|features/|hooks/|step/*.py)
frameworks_extras   bench/paci/ bench/studies/README.md
# The stage gpu_bundle runs the benchmarks too, but takes too long for every change.
gpu_runner          bench/gpu/
# No test runs these benchmarks, so they are only linted.
lint_changed        bench/@(check|finetune|schedules|waits).py bench/checkpoint/*.py
END
}

# Prints the files that must select a stage.
source_files() {
  git ls-files -co --exclude-standard include examples bench | grep -E '\.([ch]|[ch]pp|cuh?|py)$'
}
