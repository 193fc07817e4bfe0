// tierkeep's two kernels. After an edit, `make kernels` compiles them into kernels.ptx, which the driver of
// any GPU since Volta can load. They are also valid C, so that the simulated GPU can run them.
//
// Only the hot loop is unrolled, because the driver's time to compile them adds to a machine's first resume.

#ifdef __CUDACC__
#define KERNEL extern "C" __global__ __launch_bounds__(THREADS)
#endif

// Each thread of a block reads 16 bytes of a row.
#define THREADS 512
#define ROW_BYTES 8192
// The rows that one block sums.
#define TILE_ROWS 64
// The arguments of a launch have room for 4 KiB, and need no copy of their own.
#define TENSORS 160
#define RANGES 240

typedef unsigned char u8;
typedef unsigned int u32;
typedef unsigned long long u64;

typedef struct __align__(16) { int of[4]; } Words;
typedef struct { const u8* start; u64 len; u64 first_block; } Tensor;
typedef struct { Tensor of[TENSORS]; } Tensors;
typedef struct { u8* to; u32 from; u32 len; } Range;
typedef struct { Range of[RANGES]; } Ranges;

static __device__ Words unaligned(const u8* at) {
    Words words;
    for (int word = 0; word < 4; word++, at += 4)
        words.of[word] = (u64)at % 4 ? at[0] | at[1] << 8 | at[2] << 16 | (u32)at[3] << 24 : *(const u32*)at;
    return words;
}

// Adds the terms of a warp's threads to `sum`.
static __device__ void add(u64* sum, u64 term) {
    for (int distance = 16; distance; distance /= 2) term += __shfl_down_sync(~0u, term, distance);
    if (threadIdx.x % 32 == 0 && term) atomicAdd(sum, term);
}

// Adds the two sums of each tensor to `out`. `_device/sums.py` defines them.
KERNEL void sums(u64* out, const u64* of_rows, const u64* of_columns, u64 count, const Tensors tensors) {
    u32 index = 0;
#pragma unroll 1
    for (u32 step = 128; step; step /= 2)
        if (index + step < count && tensors.of[index + step].first_block <= blockIdx.x) index += step;
    const Tensor tensor = tensors.of[index];
    const u64 rows = tensor.len / ROW_BYTES, first = (blockIdx.x - tensor.first_block) * TILE_ROWS;
    const u64 end = first + TILE_ROWS < rows ? first + TILE_ROWS : rows;
    const u8* own = tensor.start + 16 * threadIdx.x;

    u64 columns[4] = {0, 0, 0, 0};
    if ((u64)own % 16 == 0) {
#pragma unroll 4
        for (u64 row = first; row < end; row++) {
            const Words words = *(const Words*)(own + row * ROW_BYTES);
            for (int word = 0; word < 4; word++) columns[word] += of_rows[row] * words.of[word];
        }
    } else {
#pragma unroll 1
        for (u64 row = first; row < end; row++) {
            const Words words = unaligned(own + row * ROW_BYTES);
            for (int word = 0; word < 4; word++) columns[word] += of_rows[row] * words.of[word];
        }
    }
    u64 term = 0;
    for (int word = 0; word < 4; word++) term += columns[word] * of_columns[4 * threadIdx.x + word];
    add(out + 2 * index, term);

    if (first == 0) {
        term = 0;
#pragma unroll 1
        for (u64 at = threadIdx.x; at < tensor.len % ROW_BYTES; at += THREADS)
            term += of_rows[at] * tensor.start[rows * ROW_BYTES + at];
        add(out + 2 * index + 1, term);
    }
}

// Each block copies one range of `buffer`, which may be pinned host memory.
KERNEL void scatter(const u8* buffer, const Ranges ranges) {
    const Range range = ranges.of[blockIdx.x];
    const u8* from = buffer + range.from;
    if (((u64)from | (u64)range.to | range.len) % 4 == 0) {
        for (u32 at = threadIdx.x; at < range.len / 4; at += THREADS)
            ((u32*)range.to)[at] = ((const u32*)from)[at];
    } else {
#pragma unroll 1
        for (u32 at = threadIdx.x; at < range.len; at += THREADS) range.to[at] = from[at];
    }
}
