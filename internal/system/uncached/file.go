// Package uncached reads files from the disk instead of the kernel's page cache, which can hide damage on the disk
// for as long as the machine runs. Start with [Open].
package uncached

import (
	"context"
	"errors"
	"io"
	"math"
	"os"
	"syscall"
	"unsafe"
)

// A File is an [io.ReaderAt] that bypasses the page cache, and leaves the cached pages as they are.
type File struct {
	ctx  context.Context
	file *os.File
}

// Open opens the file at path for reading until ctx is done. Without direct I/O, reads fall back to the page cache.
func Open(ctx context.Context, path string) (*File, error) {
	file, err := os.OpenFile(path, os.O_RDONLY|directFlag, 0)
	if errors.Is(err, syscall.EINVAL) {
		file, err = os.Open(path)
	}
	if err != nil {
		return nil, err
	}
	return &File{ctx, file}, nil
}

// ReadAt implements [io.ReaderAt]. Each call waits for the disk, so buffer small sequential reads.
func (f *File) ReadAt(p []byte, offset int64) (int, error) {
	if err := f.ctx.Err(); err != nil {
		return 0, err
	}
	align := os.Getpagesize() // direct I/O requires an aligned offset, length and buffer
	skip := int(offset % int64(align))
	length := (skip + len(p) + align - 1) / align * align
	buffer := make([]byte, length+align)
	buffer = buffer[-uintptr(unsafe.Pointer(&buffer[0]))%uintptr(align):][:length]

	n, err := f.file.ReadAt(buffer, offset-int64(skip))
	if n%align != 0 { // the file ends here, and some file systems reject ReadAt's retry at an unaligned offset
		err = io.EOF
	}
	if n = copy(p, buffer[min(skip, n):n]); n == len(p) {
		return n, nil // the file may end within the last block
	}
	return n, err
}

// Close closes the file.
func (f *File) Close() error { return f.file.Close() }

// Copy reads the whole file at path from the disk, and writes it to w.
func Copy(ctx context.Context, w io.Writer, path string) error {
	file, err := Open(ctx, path)
	if err != nil {
		return err
	}
	defer file.Close()
	_, err = io.CopyBuffer(w, io.NewSectionReader(file, 0, math.MaxInt64), make([]byte, 256<<10))
	return err
}
