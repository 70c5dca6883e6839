// SPDX-License-Identifier: Apache-2.0
// One rank of a training on two sites that differ in speed, come and go, and share no disk.
#include <scape/hierarchy/gloo.hpp>
#include <scape/scape.hpp>

#include "membership.hpp"
#include "model.hpp"

using gloo_comm = scape::gloo_communicator;

struct job {  // It holds what belongs to one set of sites.
  gloo_comm hosts;
  model& net;
#ifdef __CUDACC__  // GPUs use NCCL within a site, and the hosts between the sites.
  scape::host_staged_communicator<gloo_comm> all{hosts};
  scape::staged_hierarchy<gloo_comm> sites = make_staged_hierarchy(make_hierarchy(hosts, per_site));
#else
  gloo_comm& all = hosts;
  scape::hierarchy<gloo_comm> sites = make_hierarchy(hosts, per_site);
#endif
  decltype(scape::make_optimizer<scape::adamw>(sites, net.layout(1), {}, {})) opt{
      sites, net.layout(sites.size()), net.options(), net.context()};
};

void take_step(auto& opt, model& net) {
  while (auto const part = opt.next_micro_batch(global_batch)) net.backward(opt, *part);
  opt.set_arguments({.lr = net.learning_rate(opt.calls())});
  opt.finish_step(net.weights);
}

bool end_step(auto& opt, model& net, scape::checkpoint_directory& checkpoints) {
  if (net.saves_at(opt.calls())) checkpoints.save(opt.context(), opt, net.weights);
  if (opt.calls() >= net.steps) opt.deliver(net.weights);
  return net.log(opt);
}

int main(int argc, char** argv) try {
  arguments const given(argc, argv);
  membership members(given);
  model net(given);
  scape::checkpoint_directory checkpoints(given.folder, 1, scape::checkpoint_disk::per_site);
  std::unique_ptr<job> now;
  for (bool goes_on = true; goes_on;) {
    try {
      bool saves_again = false;  // The change of sites may have interrupted this step's save.
      if (members.have_changed(now ? &now->hosts : nullptr)) {
        std::unique_ptr<job> next(new job{members.connect(), net});
        auto* const last = now ? &now->opt : nullptr;
        if (last == nullptr && members.is_primary()) {
          net.log(checkpoints.load(next->opt.context(), next->opt, net.weights));
        } else {
          net.log(scape::regroup(next->opt.context(), next->all, &next->opt, last, net.weights));
          saves_again = net.saves_at(next->opt.calls());
        }
        now = std::move(next);
      }
      if (!saves_again && now->opt.calls() < net.steps) take_step(now->opt, net);
      goes_on = end_step(now->opt, net, checkpoints) || !members.agree_on_end(now->hosts);
    } catch (scape::peer_error const& e) {
      members.lose_other_site(now ? &now->hosts : nullptr, e);
    } catch (scape::argument_error const& e) {  // Site 1 may have come with another model.
      members.lose_other_site(now ? &now->hosts : nullptr, e);
    }
  }
} catch (std::exception const& e) {
  std::fprintf(stderr, "%s\n", e.what());
  return 1;
}
