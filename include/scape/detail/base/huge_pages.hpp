// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Asks Linux for huge pages. With small ones, the page faults of a large new array take several
//! times as long as filling it, and so dominate starting, saving, loading and regrouping.

#include <cstddef>
#include <memory>

#if defined(__linux__)
#include <sys/mman.h>
#endif

namespace scape::detail {

//! Call it before the memory is first written. It is only a hint, and changes no content.
inline void prefer_huge_pages([[maybe_unused]] void* memory,
                              [[maybe_unused]] std::size_t bytes) noexcept {
#if defined(__linux__) && defined(MADV_HUGEPAGE)
  constexpr std::size_t page = std::size_t{2} << 20;
  if (std::align(page, page, memory, bytes) != nullptr)
    madvise(memory, bytes / page * page, MADV_HUGEPAGE);
#endif
}

//! Reserves room for `count` elements in a vector or string.
template <class Container>
void reserve_in_huge_pages(Container& values, std::size_t count) {
  if (count <= values.capacity()) return;
  values.reserve(count);
  prefer_huge_pages(values.data(), count * sizeof(typename Container::value_type));
}

template <class Container>
void resize_in_huge_pages(Container& values, std::size_t count) {
  reserve_in_huge_pages(values, count);
  values.resize(count);
}

}  // namespace scape::detail
