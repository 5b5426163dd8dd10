# The CUDA plugin. It is built where nvcc is found; `make NVCC=` builds without it.
DEVICE_HEADERS := $(sort $(wildcard device/*.h)) base/err.h base/lanes.h base/optimizer.h
CFLAGS_FILE_device/gpu := -include $B/device_id.h
$B/device_id.h: $(DEVICE_HEADERS) $(sort $(wildcard device/cuda/*.cu device/cuda/*.cuh))
	@mkdir -p $(@D)
	@echo '#define DEVICE_BUILD_ID "'"$$(cat $^ | sha256sum | cut -c1-32)"'"' >$@
$B/device/gpu.o: $B/device_id.h
