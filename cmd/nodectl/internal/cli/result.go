package cli

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"

	"golang.org/x/term"

	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// Result is the output of a verb that uses a key.
type Result struct {
	Key            string // its name
	Version        uint32
	Field          string // the name of the bytes in JSON
	Bytes          []byte
	Secret         bool   // others must not read them: the file gets mode 0600
	Text           bool   // they are ASCII: a terminal may show them, and JSON has them as a string
	SuccessMessage string // message after they are written; may be empty
}

// WriteResult writes a result to a file or to stdout: only the bytes. With --output json it prints an
// object, in which the bytes are base64. If they went to a file, the object has that file's
// name as "out" instead.
func (a *App) WriteResult(out string, r Result) error {
	fields := map[string]any{"key": r.Key, "version": r.Version}
	switch {
	case out != "-":
		mode := fs.FileMode(0o644)
		if r.Secret {
			mode = 0o600
		}
		if err := a.WriteOutput(out, r.Bytes, mode); err != nil {
			return err
		}
		fields["out"] = out
	case a.Output == "json" && r.Text:
		fields[r.Field] = string(r.Bytes)
	case a.Output == "json":
		fields[r.Field] = r.Bytes
	default:
		if file, ok := a.Out.(*os.File); ok && !r.Text && term.IsTerminal(int(file.Fd())) {
			return UsageErrorf("the result is binary: give --out FILE or -o json, or send stdout elsewhere")
		}
		if _, err := a.Out.Write(r.Bytes); err != nil {
			return err
		}
	}
	if r.SuccessMessage != "" {
		a.Infof("%s", r.SuccessMessage)
	}
	if a.Output == "json" {
		return a.PrintResult(fields, nil)
	}
	return nil
}

// WriteOutput calls the function [WriteOutput], and warns if that has changed who can access the file.
func (a *App) WriteOutput(path string, content []byte, mode fs.FileMode) error {
	old, _ := os.Stat(path) // nil if there is none
	if err := WriteOutput(path, content, mode); err != nil {
		return err
	}
	a.WarnIfAccessChanged(path, old)
	return nil
}

// WarnIfAccessChanged warns if the file at path did not preserve the owner, the mode or the hard links of old, the
// file that it replaced. old is nil if there was none.
func (a *App) WarnIfAccessChanged(path string, old fs.FileInfo) {
	current, err := os.Stat(path)
	if old == nil || err != nil {
		return
	}
	if oldOwner, newOwner := atomicfile.OwnerOf(old), atomicfile.OwnerOf(current); oldOwner != newOwner || old.Mode()&^current.Mode() != 0 {
		a.Infof("warning: %s had owner %d:%d and mode %o, and now has %d:%d and %o: check who must read it",
			path, oldOwner.User, oldOwner.Group, old.Mode().Perm(), newOwner.User, newOwner.Group, current.Mode().Perm())
	}
	if !os.SameFile(old, current) && atomicfile.HardLinks(old) > 1 {
		a.Infof("warning: %s had other hard links, which still have the old content: use symbolic links instead", path)
	}
}

// WriteOutput is [atomicfile.WriteOutput] with hints. Unless mode is 0600, use [App.WriteOutput]: a file whose owner cannot
// be preserved gets this mode, which may be wider than its old one.
func WriteOutput(path string, content []byte, mode fs.FileMode) error {
	err := atomicfile.WriteOutput(path, content, mode)
	var pathErr *fs.PathError // names the temporary file
	if errors.As(err, &pathErr) {
		err = fmt.Errorf("write %s: %w", path, pathErr.Err)
		if errors.Is(err, fs.ErrNotExist) {
			err = WithHint("its folder must be there, and be yours to write to", err)
		}
	}
	return err
}

// ReportSuccess says that a change was made. There is nothing to print on stdout, except the answer with
// --output json.
func (a *App) ReportSuccess(response any, format string, args ...any) error {
	a.Infof(format, args...)
	return a.PrintResult(response, func(io.Writer) {})
}
