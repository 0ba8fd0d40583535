// Registers a "cuda" device whose memory is host memory. The operators and streams are in Python.
#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/native/transformers/attention.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/unfold_native.h>
#include <ATen/ops/view_native.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <pthread.h>
#include <sys/mman.h>
#include <unistd.h>
#include <torch/csrc/distributed/c10d/reducer_timer.hpp>
#include <torch/library.h>

#include <atomic>
#include <bit>
#include <cstdlib>
#include <cstring>
#include <map>
#include <mutex>
#include <sstream>

namespace {
using at::Tensor;
constexpr auto kCuda = c10::DeviceType::CUDA;
constexpr size_t kMapFromBytes = 64 << 10;
thread_local c10::DeviceIndex current_index = 0;  // as in CUDA, a new thread starts on device 0

// Reads the environment on each call, because tests fork their processes after importing torch.
int count_devices() {
  const char* total = std::getenv("EMULATED_GPUS");
  const char* visible = std::getenv("CUDA_VISIBLE_DEVICES");
  int num_devices = total ? std::atoi(total) : 1;
  if (!visible) return num_devices;
  std::istringstream names(visible);
  int num_visible = 0;
  for (std::string name; std::getline(names, name, ','); ++num_visible) {
    if (name.empty() || !std::isdigit(name[0]) || std::atoi(name.c_str()) >= num_devices) break;
  }
  return num_visible;
}

// Memory

struct Pool {
  std::mutex lock;
  std::map<const char*, size_t> blocks;
  std::multimap<size_t, void*> cached;
  long used_bytes = 0;
  long peak_bytes = 0;
  long reserved_bytes = 0;
};
Pool& device_pool = *new Pool;  // never destroyed: tensors may outlive static destructors
Pool& pinned_pool = *new Pool;

void* allocate_block(size_t size) {
  if (size < kMapFromBytes) return std::aligned_alloc(64, size);
  void* data = mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  TORCH_CHECK_WITH(OutOfMemoryError, data != MAP_FAILED, "CUDA out of memory");
  madvise(data, size, MADV_WIPEONFORK);  // a DataLoader worker inherits neither device nor pinned memory
  madvise(data, size, MADV_HUGEPAGE);
  return data;
}

std::atomic<unsigned> pinning_devices;  // one bit for each device on which a background thread has pinned memory

// Like PyTorch's host allocator, the pinned pool rounds sizes up to a power of two and never frees a block.
template <bool is_pinned>
struct Allocator final : c10::Allocator {
  static Pool& pool() { return is_pinned ? pinned_pool : device_pool; }

  static void release(void* data) {
    std::lock_guard held(pool().lock);
    auto block = pool().blocks.find(static_cast<char*>(data));
    size_t size = block->second;
    pool().used_bytes -= size;
    if (is_pinned) {
      pool().cached.emplace(size, data);
      return;
    }
    pool().blocks.erase(block);
    pool().reserved_bytes -= size;
    size < kMapFromBytes ? std::free(data) : void(munmap(data, size));
  }

  c10::DataPtr allocate(size_t num_bytes) override {
    if (is_pinned && gettid() != getpid()) pinning_devices |= 1u << current_index;
    c10::Device device = is_pinned ? c10::Device(c10::kCPU) : c10::Device(kCuda, current_index);
    if (!num_bytes) return {nullptr, device};
    size_t size = is_pinned ? std::bit_ceil(std::max<size_t>(num_bytes, 64)) : (num_bytes + 511) / 512 * 512;
    std::lock_guard held(pool().lock);
    void* data;
    if (auto spare = pool().cached.find(size); spare != pool().cached.end()) {
      data = spare->second;
      pool().cached.erase(spare);
    } else {
      data = allocate_block(size);
      pool().blocks[static_cast<char*>(data)] = size;
      pool().reserved_bytes += size;
    }
    pool().used_bytes += size;
    pool().peak_bytes = std::max(pool().peak_bytes, pool().used_bytes);
    return {data, data, &release, device};
  }

  void copy_data(void* target, const void* source, size_t size) const override { std::memcpy(target, source, size); }
};
Allocator<false> device_allocator;
Allocator<true> pinned_allocator;

// Device selection. C++ callers such as autograd see a single stream that is always idle.

struct Guard final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return kCuda; }
  c10::Device exchangeDevice(c10::Device next) const override {
    auto before = getDevice();
    setDevice(next);
    return before;
  }
  c10::Device getDevice() const override { return {kCuda, current_index}; }
  void setDevice(c10::Device next) const override {
    TORCH_CHECK(next.index() == current_index || next.index() < count_devices(), "CUDA error: invalid device ordinal");
    uncheckedSetDevice(next);
  }
  void uncheckedSetDevice(c10::Device next) const noexcept override {
    if (next.has_index()) current_index = next.index();
  }
  c10::Stream getStream(c10::Device device) const override { return c10::Stream(c10::Stream::DEFAULT, device); }
  c10::Stream getDefaultStream(c10::Device device) const override { return getStream(device); }
  c10::Stream getStreamFromGlobalPool(c10::Device device, bool) const override { return getStream(device); }
  c10::Stream exchangeStream(c10::Stream stream) const override { return getStream(stream.device()); }
  c10::DeviceIndex deviceCount() const noexcept override { return count_devices(); }
  void record(void**, const c10::Stream&, c10::DeviceIndex, c10::EventFlag) const override {}
  void block(void*, const c10::Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
  bool queryStream(const c10::Stream&) const override { return true; }
  void synchronizeStream(const c10::Stream&) const override {}
  void synchronizeEvent(void*) const override {}
  void synchronizeDevice(c10::DeviceIndex) const override {}
};
C10_REGISTER_GUARD_IMPL(CUDA, Guard);

struct Hooks final : at::CUDAHooksInterface {
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return count_devices(); }
  bool hasCUDA() const override { return count_devices(); }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  int getNumGPUs() const override { return count_devices(); }
  c10::DeviceIndex deviceCount() const override { return count_devices(); }
  c10::DeviceIndex current_device() const override { return current_index; }
  c10::DeviceIndex getCurrentDevice() const override { return current_index; }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator; }
  bool isPinnedPtr(const void* data) const override {
    std::lock_guard held(pinned_pool.lock);
    auto after = pinned_pool.blocks.upper_bound(static_cast<const char*>(data));
    return after != pinned_pool.blocks.begin() && data < std::prev(after)->first + std::prev(after)->second;
  }
};

// DDP times its steps. The timer of a CUDA build would record real events.
struct Timer final : c10d::Timer {
  std::optional<int64_t> measureDifference(Event, Event) override { return std::nullopt; }
};

// Operators that allocate or alias memory

c10::Device resolve(std::optional<c10::Device> device) {
  return {kCuda, device && device->has_index() ? device->index() : current_index};
}

Tensor empty(at::IntArrayRef size, std::optional<at::ScalarType> dtype, std::optional<at::Layout>,
             std::optional<at::Device> device, std::optional<bool>, std::optional<at::MemoryFormat> format) {
  c10::DeviceGuard guard(resolve(device));
  c10::DispatchKeySet keys(c10::DispatchKey::CUDA);
  return at::detail::empty_generic(size, &device_allocator, keys, c10::dtype_or_default(dtype), format);
}

Tensor empty_strided(at::IntArrayRef size, at::IntArrayRef stride, std::optional<at::ScalarType> dtype,
                     std::optional<at::Layout>, std::optional<at::Device> device, std::optional<bool>) {
  c10::DeviceGuard guard(resolve(device));
  c10::DispatchKeySet keys(c10::DispatchKey::CUDA);
  return at::detail::empty_strided_generic(size, stride, &device_allocator, keys, c10::dtype_or_default(dtype));
}

void resize_storage(c10::StorageImpl* storage, size_t num_bytes) {
  c10::DeviceGuard guard(storage->device());
  auto data = device_allocator.allocate(num_bytes);
  if (size_t kept = std::min(num_bytes, storage->nbytes())) std::memcpy(data.get(), storage->data(), kept);
  storage->set_data_ptr_noswap(std::move(data));
  storage->set_nbytes(num_bytes);
}

const Tensor& resize_(const Tensor& self, at::IntArrayRef size, std::optional<at::MemoryFormat>) {
  if (self.sizes() == size) return self;
  self.unsafeGetTensorImpl()->set_sizes_contiguous(size);
  size_t num_bytes = (self.numel() + self.storage_offset()) * self.itemsize();
  if (num_bytes > self.storage().nbytes()) resize_storage(self.storage().unsafeGetStorageImpl(), num_bytes);
  return self;
}

Tensor& set_storage(Tensor& self, at::Storage storage, int64_t offset, at::IntArrayRef size, at::IntArrayRef stride) {
  auto* impl = self.unsafeGetTensorImpl();
  impl->set_storage_keep_dtype(std::move(storage));
  stride.empty() ? impl->set_sizes_contiguous(size) : impl->set_sizes_and_strides(size, stride);
  impl->set_storage_offset(offset);
  return self;
}

// Returns a CPU tensor over the same bytes.
Tensor on_host(const Tensor& self) {
  auto* owner = new c10::Storage(self.storage());
  auto release = [](void* kept) { delete static_cast<c10::Storage*>(kept); };
  c10::Storage storage({}, owner->nbytes(), c10::DataPtr(owner->mutable_data(), owner, release, c10::kCPU));
  c10::DispatchKeySet keys(c10::DispatchKey::CPU);
  auto alias = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), keys, self.dtype());
  alias.unsafeGetTensorImpl()->set_sizes_and_strides(self.sizes(), self.strides(), self.storage_offset());
  return alias;
}

void lock_pools() {
  device_pool.lock.lock();
  pinned_pool.lock.lock();
}

void unlock_pools() {
  pinned_pool.lock.unlock();
  device_pool.lock.unlock();
}

// Hides the warning that the kernels below override those of a CUDA build. PyTorch gives it only once.
struct Silence final : c10::WarningHandler {
  void process(const c10::Warning&) override {}
} silence;
auto* silenced = new c10::WarningUtils::WarningHandlerGuard(&silence);
}  // namespace

TORCH_LIBRARY_IMPL(aten, CUDA, m) {
  m.impl("empty.memory_format", empty);
  m.impl("empty_strided", empty_strided);
  m.impl("resize_", resize_);
  m.impl("set_.source_Storage_storage_offset", set_storage);
  m.impl("as_strided", at::native::as_strided_tensorimpl);
  m.impl("view", at::native::view);
  m.impl("unfold", at::native::unfold);
  m.impl("_reshape_alias", at::native::_reshape_alias);
}
TORCH_LIBRARY(cuda_emulator, m) { m.def("on_host(Tensor self) -> Tensor"); }
TORCH_LIBRARY_IMPL(cuda_emulator, CUDA, m) { m.impl("on_host", on_host); }
TORCH_LIBRARY_IMPL(cuda_emulator, Autograd, m) { m.impl("on_host", torch::CppFunction::makeFallthrough()); }

extern "C" {
void register_device() {
  delete silenced;
  at::native::_fused_sdp_choice_stub.set_cuda_dispatch_ptr(nullptr);  // it would query the driver
  // Importing torch has already created the hooks of its build, so they are replaced in place.
  static_assert(sizeof(Hooks) == sizeof(at::CUDAHooksInterface));
  new (const_cast<at::CUDAHooksInterface*>(&at::detail::getCUDAHooks())) Hooks;
  auto make_timer = [](c10::Device) -> std::unique_ptr<c10d::Timer> { return std::make_unique<Timer>(); };
  c10d::TimerRegistry()->Register(kCuda, make_timer, c10::REGISTRY_PREFERRED);
  c10::SetAllocator(kCuda, &device_allocator);
  pthread_atfork(lock_pools, unlock_pools, unlock_pools);
}
int device_count() { return count_devices(); }
int current_device() { return current_index; }
void set_device(int index) { current_index = index; }
void resize_device_storage(c10::StorageImpl* storage, size_t num_bytes) { resize_storage(storage, num_bytes); }
long device_bytes() { return device_pool.used_bytes; }
long peak_device_bytes() { return device_pool.peak_bytes; }
void reset_peak_device_bytes() { device_pool.peak_bytes = device_pool.used_bytes; }
int take_pinning_devices() { return pinning_devices.exchange(0); }
long reserved_pinned_bytes() { return pinned_pool.reserved_bytes; }
}
