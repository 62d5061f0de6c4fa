package auditsink

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// file is a [Destination] that appends to a file and syncs it. It reopens the path for each batch, so
// log rotation needs no signal.
type file struct {
	path string
	last fs.FileInfo // the file's state after the last batch; nil initially and after an error
}

func newFile(u *url.URL, opts options) (*file, error) {
	isFilePath := filepath.IsAbs(u.Path) && !strings.HasSuffix(u.Path, "/")
	if u.Host != "" || u.RawQuery != "" || !isFilePath {
		return nil, errors.New(
			"the URL must specify the absolute path of a file, such as file:/var/log/keycustodian/audit.jsonl")
	}
	return &file{path: filepath.Clean(u.Path)}, opts.rejectUnknown()
}

func (f *file) Send(_ context.Context, lines [][]byte) error {
	last := f.last
	f.last = nil
	// Without O_NONBLOCK, opening a named pipe would block until it has a reader.
	out, err := os.OpenFile(f.path, os.O_WRONLY|os.O_APPEND|os.O_CREATE|syscall.O_NONBLOCK, 0o600)
	if err != nil {
		return err
	}
	defer out.Close()
	info, err := out.Stat()
	if err != nil {
		return err
	}
	if !info.Mode().IsRegular() {
		return f.notRegularError()
	}

	// Terminate a partial line, which would otherwise corrupt the first record of this batch.
	var content []byte
	unchanged := last != nil && os.SameFile(last, info) && last.Size() == info.Size()
	if !unchanged && f.mayEndMidLine(info.Size()) {
		content = []byte{'\n'}
	}
	if _, err := out.Write(appendLines(content, lines)); err != nil {
		return err
	}
	if err := out.Sync(); err != nil {
		return err
	}
	if !unchanged { // the file may be new, and its directory entry not yet durable
		if err := atomicfile.SyncDir(filepath.Dir(f.path)); err != nil {
			return err
		}
	}

	if info, err = out.Stat(); err != nil {
		return err
	}
	if stat, ok := info.Sys().(*syscall.Stat_t); ok && stat.Nlink == 0 {
		return fmt.Errorf("%s was deleted while audit records were being written to it; "+
			"the node retries automatically", f.path)
	}
	f.last = info
	return nil
}

func (f *file) notRegularError() error {
	return fmt.Errorf("%s is not a regular file, "+
		"so audit records cannot be written to it: specify another path for the audit sink", f.path)
}

// mayEndMidLine reports whether the file may end with a partial line, as it can after a crash or when
// the disk was full. It returns true if a non-empty file cannot be read.
func (f *file) mayEndMidLine(size int64) bool {
	if size == 0 {
		return false
	}
	in, err := os.Open(f.path)
	if err != nil {
		return true
	}
	defer in.Close()
	var end [1]byte
	_, err = in.ReadAt(end[:], size-1)
	return err != nil || end[0] != '\n'
}

func (f *file) Check(context.Context) error {
	info, err := os.Stat(f.path)
	if errors.Is(err, fs.ErrNotExist) {
		_, err = os.Stat(filepath.Dir(f.path)) // Send creates the file, but not its directory
	} else if err == nil && !info.Mode().IsRegular() {
		err = f.notRegularError()
	}
	return err
}

func (*file) Close() {}
