// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Writes files atomically, so that a crash never leaves a partial file under the final name.
//! Failures throw std::system_error.

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstddef>
#include <cstdio>
#include <filesystem>
#include <ostream>
#include <streambuf>
#include <string>
#include <system_error>

#include <fcntl.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

namespace scape::detail {

//! A stream buffer that writes to a file descriptor and records the errno of a failed write.
class descriptor_buffer final : public std::streambuf {
 public:
  explicit descriptor_buffer(int file) noexcept : file_(file) { rewind(); }
  //! errno of the first failure, or 0.
  [[nodiscard]] int error() const noexcept { return error_; }

 private:
  int_type overflow(int_type c) override {
    if (sync() != 0) return traits_type::eof();
    return traits_type::eq_int_type(c, traits_type::eof()) ? traits_type::not_eof(c)
                                                           : sputc(traits_type::to_char_type(c));
  }
  std::streamsize xsputn(char const* from, std::streamsize count) override {
    if (count <= epptr() - pptr()) {
      std::copy_n(from, count, pptr());
      pbump(static_cast<int>(count));
      return count;
    }
    return sync() == 0 && put(from, count) ? count : 0;
  }
  int sync() override {
    bool const written = put(pbase(), pptr() - pbase());
    rewind();
    return written ? 0 : -1;
  }

  void rewind() noexcept { setp(buffer_.data(), buffer_.data() + buffer_.size()); }
  bool put(char const* from, std::streamsize count) noexcept {
    while (count > 0 && error_ == 0) {
      auto const written = ::write(file_, from, static_cast<std::size_t>(count));
      if (written >= 0) {
        from += written;
        count -= written;
      } else if (errno != EINTR) {
        error_ = errno;
      }
    }
    return error_ == 0;
  }

  int file_;
  int error_ = 0;
  std::array<char, 1 << 14> buffer_;
};

//! Owns a file descriptor and closes it on destruction.
class descriptor {
 public:
  explicit descriptor(int file) noexcept : file_(file) {}
  descriptor(descriptor const&) = delete;
  descriptor& operator=(descriptor const&) = delete;
  ~descriptor() {
    if (file_ >= 0) ::close(file_);
  }
  [[nodiscard]] int get() const noexcept { return file_; }
  explicit operator bool() const noexcept { return file_ >= 0; }

 private:
  int file_;
};

[[noreturn]] inline void throw_errno(int error) {
  throw std::system_error(error, std::generic_category());
}

//! Deletes a temporary file whose writer has died. A live writer holds a lock on its file, so a
//! file that cannot be locked is kept.
inline void remove_abandoned(std::filesystem::path const& path) noexcept {
  descriptor const file(::open(path.c_str(), O_RDWR | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC));
  bool abandoned = !file && errno == ELOOP;  // the path is a symbolic link
  struct ::stat opened = {}, there = {};
  if (file && ::flock(file.get(), LOCK_EX | LOCK_NB) == 0) {
    abandoned = ::fstat(file.get(), &opened) == 0 && ::lstat(path.c_str(), &there) == 0 &&
                opened.st_ino == there.st_ino;  // the path still names the file that was locked
  }
  if (abandoned) ::unlink(path.c_str());
}

//! Replaces `path` with an empty file and returns its descriptor. The file stays locked until the
//! descriptor is closed, so that remove_abandoned() does not delete it.
[[nodiscard]] inline int create_locked(std::string const& path) {
  while (true) {
    ::unlink(path.c_str());  // never write into an existing file or through a symbolic link
    int const file = ::open(path.c_str(), O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0666);
    if (file < 0) throw_errno(errno);
    // If the file system's locks are local to one machine, another machine may still delete the
    // file. This save then fails.
    while (::flock(file, LOCK_EX) != 0 && errno == EINTR) {
    }
    struct ::stat status = {};
    if (::fstat(file, &status) != 0 || status.st_nlink > 0) return file;
    ::close(file);  // the file was deleted between open() and flock(), so try again
  }
}

//! Creates an empty file unless the name exists. Several processes may do so at once.
inline void create_if_missing(std::filesystem::path const& path) {
  descriptor const file(::open(path.c_str(), O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0666));
  if (!file && errno != EEXIST) throw_errno(errno);
}

[[nodiscard]] inline int open_folder(std::filesystem::path const& path) {
  int const folder = ::open(path.empty() ? "." : path.c_str(), O_RDONLY | O_CLOEXEC);
  if (folder < 0) throw_errno(errno);
  return folder;
}

//! Makes the names in a folder durable. Some file systems have no way to do so.
inline void sync_folder(descriptor const& folder) {
  if (::fsync(folder.get()) != 0 && errno != EINVAL) throw_errno(errno);
}

//! A file that replaces `path` once it is complete. Until commit(), it is the locked file
//! `path`.tmp, which the destructor deletes. A crash at any moment therefore leaves either the old
//! file or the complete new one.
class durable_file {
 public:
  explicit durable_file(std::filesystem::path const& path)
      : path_(path.string()),
        temporary_(path_ + ".tmp"),
        folder_(open_folder(path.parent_path())),
        file_(create_locked(temporary_)) {}
  durable_file(durable_file const&) = delete;
  durable_file& operator=(durable_file const&) = delete;
  ~durable_file() {
    if (!renamed_) ::unlink(temporary_.c_str());
  }

  //! Returns the descriptor to write to.
  [[nodiscard]] int get() const noexcept { return file_.get(); }
  //! Syncs the file and renames it.
  void commit() {
    if (::fsync(get()) != 0 || ::rename(temporary_.c_str(), path_.c_str()) != 0) throw_errno(errno);
    renamed_ = true;
    sync_folder(folder_);
  }

 private:
  std::string path_, temporary_;
  descriptor folder_, file_;
  bool renamed_ = false;
};

//! Replaces the file `path` with the output of write(std::ostream&), by way of a durable_file.
template <class Write>
void write_durably(std::filesystem::path const& path, Write const& write) {
  durable_file file(path);
  descriptor_buffer buffer(file.get());
  std::ostream out(&buffer);
  try {
    write(out);
    out.flush();
  } catch (...) {
    if (buffer.error() == 0) throw;
  }
  if (buffer.error() != 0) throw_errno(buffer.error());
  file.commit();
}

}  // namespace scape::detail
