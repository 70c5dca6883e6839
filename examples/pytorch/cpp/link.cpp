// SPDX-License-Identifier: Apache-2.0
//! @file
//! The rules for TCP links, for _comm/host/. Times are in seconds, and sockets are descriptors.
#include "link.hpp"

#include <nanobind/stl/function.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/tuple.h>

#include <chrono>
#include <cstdint>
#include <stdexcept>
#include <string>
#include <tuple>

#include <scape/detail/embedding/interface.hpp>

namespace scape::pytorch {
namespace {

using seconds = std::chrono::duration<double>;

//! Calls a function that reads an environment variable, and raises its error as a ValueError.
template <class T>
T setting(T (*read)(detail::caller)) try {
  return read("");
} catch (argument_error const& error) {
  std::string const text = error.what();
  throw std::invalid_argument(text.substr(text.find("the environment")));
}

void bind_sockets(nanobind::module_& m) {
  m.attr("LONG_ROUND_TRIP") = seconds(detail::long_round_trip).count();
  m.def("bbr_from", [] { return seconds(setting(detail::bbr_from)).count(); });
  m.def("tcp_state_of", [](int socket) {
    auto const s = detail::tcp_state_of(socket);
    return std::tuple(s.congestion, s.keeps_alive, seconds(s.round_trip).count(), s.written,
                      s.resent);
  });
  m.def("keep_alive",
        [](int socket, double timeout) { detail::keep_alive(socket, seconds(timeout)); });
  m.def("tune_socket", [](int socket, double timeout) {
    return detail::tune_socket(socket, seconds(timeout), setting(detail::bbr_from));
  });
  m.def("is_loopback", &detail::is_loopback);
  m.def("is_machine_name", &detail::is_machine_name);
  m.def("is_network_trusted", [] { return setting(detail::is_network_trusted); });
  m.def("link_refusal", [](std::string const& peer, std::string const& own, double round_trip) {
    return detail::link_refusal(peer, own, seconds(round_trip),
                                setting(detail::is_network_trusted));
  });
}

}  // namespace

void bind_link(nanobind::module_& m) {
  using detail::link_plan;
  using detail::link_trial;
  bind_sockets(m);
  m.attr("MOST_CONNECTIONS") = detail::most_connections;
  m.attr("MOST_TRIAL_BYTES") = detail::most_trial_bytes;
  nanobind::class_<link_plan>(m, "LinkPlan")
      .def(nanobind::init<int, std::int64_t, double, std::int64_t, int, double>())
      .def_ro("connections", &link_plan::connections)
      .def_ro("stripe_bytes", &link_plan::stripe_bytes)
      .def_ro("rate", &link_plan::rate)
      .def("fields", [](link_plan const& p) {
        return std::tuple(p.connections, p.stripe_bytes, p.rate, p.bytes, p.peers, p.round_trip);
      });
  nanobind::class_<link_trial>(m, "LinkTrial")
      .def(nanobind::init<double, double, int, std::int64_t>())
      .def("suits", &link_trial::suits)
      .def("adapted", &link_trial::adapted)
      .def("warm_up", &link_trial::warm_up)
      .def("measure", &link_trial::measure);
}

}  // namespace scape::pytorch
