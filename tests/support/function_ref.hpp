// SPDX-License-Identifier: Apache-2.0
#pragma once

namespace scape::testing {

//! Refers to a callable of any type, which must outlive it. A function that takes this is compiled
//! once, where a template is compiled for each of the tests' hundreds of lambdas.
template <class... Arguments>
class function_ref {
 public:
  template <class F>
  explicit function_ref(F const& f)
      : callable_(&f), call_([](void const* callable, Arguments... arguments) {
          (*static_cast<F const*>(callable))(arguments...);
        }) {}

  void operator()(Arguments... arguments) const { call_(callable_, arguments...); }

 private:
  void const* callable_;
  void (*call_)(void const*, Arguments...);
};

}  // namespace scape::testing
