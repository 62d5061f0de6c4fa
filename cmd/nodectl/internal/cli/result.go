package cli

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"

	"golang.org/x/term"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// Result is the output of a key operation, such as a signature or a plaintext.
type Result struct {
	Key            string // the name of the key
	Version        uint32
	Field          string // the JSON field that holds Bytes
	Bytes          []byte
	Secret         bool   // Bytes is confidential, so an output file gets mode 0600
	Text           bool   // Bytes is ASCII, so it may be printed on a terminal and is not base64-encoded in JSON
	SuccessMessage string // printed on stderr if not empty
}

// WriteResult writes r.Bytes to the file out, or to stdout if out is "-". It refuses to print binary data on a
// terminal. With --output json, stdout instead receives an object with the key, its version, and either the bytes or,
// in the field "out", the name of the file.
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
			return usage.Errorf("cannot print binary data on a terminal: pass --out FILE. " +
				"You can also use -o json, or redirect stdout")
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
	old, _ := os.Stat(path) // nil if the file does not exist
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
	oldOwner, newOwner := atomicfile.OwnerOf(old), atomicfile.OwnerOf(current)
	lostModeBits := old.Mode() &^ current.Mode()
	if oldOwner != newOwner || lostModeBits != 0 {
		a.Infof("warning: %s had owner %d:%d and mode %o, and now has %d:%d and %o: "+
			"check that the right users can read it", path,
			oldOwner.User, oldOwner.Group, old.Mode().Perm(), newOwner.User, newOwner.Group, current.Mode().Perm())
	}
	if !os.SameFile(old, current) && atomicfile.HardLinks(old) > 1 {
		a.Infof("warning: %s had other hard links, which still have the old content: use symbolic links instead", path)
	}
}

// WriteOutput is like [atomicfile.WriteOutput], but with clearer errors.
//
// If the owner of a replaced file cannot be preserved, the file gets the given mode, which may be more permissive than
// its old one. Unless mode is 0600, use [App.WriteOutput], which warns the user of that.
func WriteOutput(path string, content []byte, mode fs.FileMode) error {
	err := atomicfile.WriteOutput(path, content, mode)
	var pathErr *fs.PathError // its path is that of the temporary file, which would confuse the user
	if errors.As(err, &pathErr) {
		err = fmt.Errorf("write %s: %w", path, pathErr.Err)
		if errors.Is(err, fs.ErrNotExist) {
			err = WithHint("check that the file's directory exists and is writable", err)
		}
	}
	return err
}

// ReportSuccess prints a success message on stderr. With --output json, it also prints response on stdout.
func (a *App) ReportSuccess(response any, format string, args ...any) error {
	a.Infof(format, args...)
	return a.PrintResult(response, func(io.Writer) {})
}
