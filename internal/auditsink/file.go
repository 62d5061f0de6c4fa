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

// file appends to a file and syncs it. It opens the path for each batch, so it follows a rotation
// without a signal.
type file struct {
	path string
	last fs.FileInfo // of the file that took the last batch; nil after an error
}

func newFile(u *url.URL, opts options) (*file, error) {
	if u.Host != "" || u.RawQuery != "" || !filepath.IsAbs(u.Path) || strings.HasSuffix(u.Path, "/") {
		return nil, errors.New("want the absolute path of a file, as in file:/var/log/keycustodian/audit.jsonl")
	}
	return &file{path: filepath.Clean(u.Path)}, opts.rejectUnknown()
}

func (f *file) Send(_ context.Context, lines [][]byte) error {
	last := f.last
	f.last = nil
	out, err := os.OpenFile(f.path, os.O_WRONLY|os.O_APPEND|os.O_CREATE|syscall.O_NONBLOCK, 0o600) // a pipe would block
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
	if !unchanged { // its name may not be on the disk yet
		if err := atomicfile.SyncDir(filepath.Dir(f.path)); err != nil {
			return err
		}
	}
	if info, err = out.Stat(); err != nil {
		return err
	}
	if stat, ok := info.Sys().(*syscall.Stat_t); ok && stat.Nlink == 0 {
		return fmt.Errorf("%s was deleted while it was written", f.path)
	}
	f.last = info
	return nil
}

func (f *file) notRegularError() error { return fmt.Errorf("%s is not a regular file", f.path) }

// mayEndMidLine reports whether a crash or a full disk may have left the beginning of a line.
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
		_, err = os.Stat(filepath.Dir(f.path))
	} else if err == nil && !info.Mode().IsRegular() {
		err = f.notRegularError()
	}
	return err
}

func (*file) Close() {}
