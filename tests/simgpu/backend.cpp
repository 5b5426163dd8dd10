// The parts of the device that PyTorch accepts only from C++: allocators, the guard, and views.
// PyTorch calls them under its own locks, where a wait for the GIL could deadlock. So they only
// write a log, which order.py reads before it does anything.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/ops/copy_native.h>
#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/DeviceGuard.h>
#include <torch/library.h>

#include <deque>
#include <map>

using namespace c10;

constexpr int DEVICES = 8, POOL_STREAMS = 32;
constexpr auto SIM = DeviceType::PrivateUse1;
enum Entry { ALLOCATE, FREE, MOVE, KEEP, RECORD, BLOCK, FORGET };
enum Wait { STREAM, EVENT, DEVICE };

extern "C" {
int64_t sim_limit_bytes, sim_pins, sim_used_bytes[DEVICES], sim_peak_bytes[DEVICES];
void (*sim_wait)(int64_t, int64_t);
}

namespace
{

// Never destroyed: tensors are freed until the process ends.
auto &lock = *new std::recursive_mutex;
auto &entries = *new std::deque<std::array<int64_t, 4>>;
auto &pinned = *new std::map<int64_t, int64_t>;
std::atomic<int64_t> serial{POOL_STREAMS}, turn;
int64_t next_address = 1LL << 62; // not valid on the host, so an access is a SIGSEGV
thread_local DeviceIndex current;
thread_local StreamId streams[DEVICES];

void note(Entry kind, int64_t a, int64_t b = 0, int64_t c = 0)
{
    std::lock_guard held(lock);
    entries.push_back({kind, a, b, c});
}

int64_t key(const Stream &stream)
{
    return stream.id() * DEVICES + stream.device_index();
}
DeviceIndex index_of(Device device)
{
    return device.has_index() ? device.index() : current;
}
Stream stream_of(Device device, StreamId id)
{
    return Stream(Stream::UNSAFE, Device(SIM, index_of(device)), id);
}

} // namespace

extern "C" {

int64_t sim_device()
{
    return current;
}
int64_t sim_stream(int64_t device)
{
    return streams[device] * DEVICES + device;
}

int64_t sim_next_entry(int64_t *into)
{
    std::lock_guard held(lock);
    if (entries.empty())
        return 0;
    std::copy_n(entries.front().begin(), 4, into);
    entries.pop_front();
    return 1;
}

// The end of the pinned range that overlaps these bytes, or 0.
int64_t sim_pinned_end(int64_t address, int64_t size_bytes)
{
    std::lock_guard held(lock);
    auto found = pinned.lower_bound(address + size_bytes);
    return found != pinned.begin() && (--found)->second > address ? found->second : 0;
}

void sim_pin(int64_t address, int64_t size_bytes)
{
    std::lock_guard held(lock);
    pinned[address] = address + size_bytes;
}

int64_t sim_unpin(int64_t address)
{
    std::lock_guard held(lock);
    return pinned.erase(address);
}
}

namespace
{

struct Memory : DeviceAllocator {
    struct Block {
        int64_t address, size_bytes, device;
    };
    static void release(void *context)
    {
        std::unique_ptr<Block> block(static_cast<Block *>(context));
        std::lock_guard held(lock);
        sim_used_bytes[block->device] -= block->size_bytes;
        note(FREE, block->address);
    }
    DataPtr allocate(size_t size_bytes) override
    {
        if (!size_bytes)
            return {nullptr, Device(SIM, current)};
        std::lock_guard held(lock);
        int64_t rounded = (size_bytes + 511) / 512 * 512, address = next_address;
        TORCH_CHECK_WITH(OutOfMemoryError, sim_used_bytes[current] + rounded <= sim_limit_bytes,
                         "CUDA out of memory. Tried to allocate ", size_bytes, " bytes");
        next_address += rounded;
        sim_used_bytes[current] += rounded;
        sim_peak_bytes[current] = std::max(sim_peak_bytes[current], sim_used_bytes[current]);
        note(ALLOCATE, address, size_bytes, sim_stream(current));
        return {(void *)address, new Block{address, rounded, current}, release,
                Device(SIM, current)};
    }
    void copy_data(void *, const void *, size_t) const override
    {
        TORCH_CHECK(false, "no COW");
    }
    bool initialized() override
    {
        return true;
    }
    void emptyCache(MempoolId_t) override
    {
    }
    void recordStream(const DataPtr &data, Stream stream) override
    {
        note(KEEP, (int64_t)data.get(), key(stream));
    }
    CachingDeviceAllocator::DeviceStats getDeviceStats(DeviceIndex device) override
    {
        CachingDeviceAllocator::DeviceStats stats;
        stats.allocated_bytes[0].current = sim_used_bytes[device];
        stats.allocated_bytes[0].peak = sim_peak_bytes[device];
        stats.reserved_bytes = stats.active_bytes = stats.allocated_bytes;
        return stats;
    }
    void resetAccumulatedStats(DeviceIndex) override
    {
    }
    void resetPeakStats(DeviceIndex at) override
    {
        sim_peak_bytes[at] = sim_used_bytes[at];
    }
} &memory = *new Memory;

struct PinnedMemory : Allocator{static void release(void *data){sim_unpin((int64_t)data);
free(data);
} // namespace
DataPtr allocate(size_t size_bytes) override
{
    TORCH_CHECK(sim_pins, "CUDA error: out of memory");
    void *data = aligned_alloc(512, size_bytes / 512 * 512 + 512);
    TORCH_CHECK(data, "CUDA error: out of memory");
    memset(data, 0xff, std::min<size_t>(size_bytes, 1 << 16)); // not an earlier, right result
    sim_pin((int64_t)data, size_bytes);
    return {data, data, release, Device(kCPU)};
}
void copy_data(void *to, const void *from, size_t n) const override
{
    memcpy(to, from, n);
}
}
&pinned_memory = *new PinnedMemory;

struct Guard : impl::DeviceGuardImplInterface {
    DeviceType type() const override
    {
        return SIM;
    }
    DeviceIndex deviceCount() const noexcept override
    {
        return DEVICES;
    }
    Device getDevice() const override
    {
        return Device(SIM, current);
    }
    void uncheckedSetDevice(Device device) const noexcept override
    {
        current = index_of(device);
    }
    void setDevice(Device device) const override
    {
        TORCH_CHECK(device.index() < DEVICES, "CUDA error: invalid device ordinal");
        uncheckedSetDevice(device);
    }
    Device exchangeDevice(Device device) const override
    {
        Device old = getDevice();
        setDevice(device);
        return old;
    }
    Stream getStream(Device on) const override
    {
        return stream_of(on, streams[index_of(on)]);
    }
    Stream getDefaultStream(Device on) const override
    {
        return stream_of(on, 0);
    }
    Stream getNewStream(Device on, int) const override
    {
        return stream_of(on, ++serial);
    }
    Stream getStreamFromGlobalPool(Device on, bool) const override
    {
        return stream_of(on, 1 + turn++ % POOL_STREAMS);
    }
    Stream exchangeStream(Stream to) const override
    {
        return stream_of(to.device(), std::exchange(streams[to.device_index()], to.id()));
    }
    void record(void **event, const Stream &stream, DeviceIndex, EventFlag) const override
    {
        if (!*event)
            *event = (void *)++serial;
        note(RECORD, (int64_t)*event, key(stream));
    }
    void block(void *event, const Stream &stream) const override
    {
        note(BLOCK, (int64_t)event, key(stream));
    }
    void destroyEvent(void *event, DeviceIndex) const noexcept override
    {
        note(FORGET, (int64_t)event);
    }
    void synchronizeStream(const Stream &stream) const override
    {
        sim_wait(STREAM, key(stream));
    }
    void synchronizeEvent(void *event) const override
    {
        sim_wait(EVENT, (int64_t)event);
    }
    void synchronizeDevice(DeviceIndex device) const override
    {
        sim_wait(DEVICE, device);
    }
    void recordDataPtrOnStream(const DataPtr &data, const Stream &stream) const override
    {
        memory.recordStream(data, stream);
    }
};

struct Hooks : at::PrivateUse1HooksInterface {
    bool isBuilt() const override
    {
        return true;
    }
    bool isAvailable() const override
    {
        return true;
    }
    bool hasPrimaryContext(DeviceIndex) const override
    {
        return true;
    }
    bool isPinnedPtr(const void *data) const override
    {
        return sim_pinned_end((int64_t)data, 1);
    }
    Allocator *getPinnedMemoryAllocator() const override
    {
        return &pinned_memory;
    }
    at::Generator getNewGenerator(DeviceIndex) const override
    {
        return at::detail::createCPUGenerator();
    }
    void resizePrivateUse1Bytes(const Storage &storage, size_t size_bytes) const override
    {
        DeviceGuard guard(storage.device());
        DataPtr data = memory.allocate(size_bytes);
        if (size_bytes && storage.nbytes())
            note(MOVE, (int64_t)storage.data(), (int64_t)data.get());
        storage.set_data_ptr_noswap(std::move(data));
        storage.set_nbytes(size_bytes);
    }
};

constexpr DispatchKeySet KEYS(DispatchKey::PrivateUse1);

at::Tensor empty(IntArrayRef size, std::optional<ScalarType> type, std::optional<Layout>,
                 std::optional<Device> device, std::optional<bool>,
                 std::optional<MemoryFormat> format)
{
    OptionalDeviceGuard guard(device);
    return at::detail::empty_generic(size, &memory, KEYS, dtype_or_default(type), format);
}

at::Tensor empty_strided(IntArrayRef size, IntArrayRef stride, std::optional<ScalarType> type,
                         std::optional<Layout>, std::optional<Device> device, std::optional<bool>)
{
    OptionalDeviceGuard guard(device);
    return at::detail::empty_strided_generic(size, stride, &memory, KEYS, dtype_or_default(type));
}

// For CUDA, PyTorch ends a copy onto itself before it reaches the device's code.
at::Tensor &copy(at::Tensor &to, const at::Tensor &from, bool non_blocking)
{
    bool is_same = to.has_storage() && from.has_storage() && to.is_alias_of(from) &&
                   to.storage_offset() == from.storage_offset() && to.sizes() == from.sizes() &&
                   to.strides() == from.strides() && to.dtype() == from.dtype() &&
                   to.is_conj() == from.is_conj() && to.is_neg() == from.is_neg();
    return is_same ? to : at::native::copy_(to, from, non_blocking);
}

void as_on_cpu(const OperatorHandle &op, Stack *stack)
{
    op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), stack);
}

} // namespace

TORCH_LIBRARY_IMPL(aten, PrivateUse1, library)
{
    pthread_atfork([] { lock.lock(); }, [] { lock.unlock(); },
                   [] { new (&lock) std::recursive_mutex; });
    SetAllocator(SIM, &memory);
    impl::DeviceGuardImplRegistrar(SIM, new Guard);
    at::RegisterPrivateUse1HooksInterface(new Hooks);
    at::globalContext().lazyInitDevice(SIM);
    library.impl("empty.memory_format", empty);
    library.impl("copy_", copy);
    library.impl("empty_strided", empty_strided);
    for (auto name : {"as_strided", "view", "_reshape_alias", "unfold", "view_as_real",
                      "view_as_complex", "set_.source_Storage", "set_.source_Tensor",
                      "set_.source_Storage_storage_offset", "is_set_to"})
        library.impl(name, torch::CppFunction::makeFromBoxedFunction<as_on_cpu>());
}
