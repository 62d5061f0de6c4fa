package cli

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"syscall"

	"golang.org/x/term"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// Result is the output of a verb that uses a key.
type Result struct {
	Key     string // its name
	Version uint32
	Field   string // the name of the bytes in JSON
	Bytes   []byte
	Secret  bool   // others must not read them: the file gets mode 0600
	Text    bool   // they are ASCII: a terminal may show them, and JSON has them as a string
	Done    string // message after they are written; may be empty
}

// Give writes a result to a file or to stdout: only the bytes. With --output json it prints an
// object, in which the bytes are base64. If they went to a file, the object has that file's
// name as "out" instead.
func (a *App) Give(out string, r Result) error {
	shown := map[string]any{"key": r.Key, "version": r.Version}
	switch {
	case out != "-":
		mode := fs.FileMode(0o644)
		if r.Secret {
			mode = 0o600
		}
		if err := WriteOut(out, r.Bytes, mode); err != nil {
			return err
		}
		shown["out"] = out
	case a.Output == "json" && r.Text:
		shown[r.Field] = string(r.Bytes)
	case a.Output == "json":
		shown[r.Field] = r.Bytes
	default:
		if file, ok := a.Out.(*os.File); ok && !r.Text && term.IsTerminal(int(file.Fd())) {
			return Usage("the result is binary: give --out FILE or -o json, or send stdout elsewhere")
		}
		if _, err := a.Out.Write(r.Bytes); err != nil {
			return err
		}
	}
	if r.Done != "" {
		a.Say("%s", r.Done)
	}
	if a.Output == "json" {
		return a.Show(shown, nil)
	}
	return nil
}

// WriteOut writes the whole file or nothing. If path is no regular file, such as a pipe or
// /dev/null, it is written to and not replaced.
func WriteOut(path string, content []byte, mode fs.FileMode) error {
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() {
		return os.WriteFile(path, content, mode)
	}
	err := secret.WriteFileMode(path, content, mode)
	var at *fs.PathError // names the temporary file
	if errors.As(err, &at) {
		err = fmt.Errorf("write %s: %w", path, at.Err)
		if !errors.Is(err, syscall.ENOSPC) { // a full disk has its own hint
			err = Hint("its folder must be there, and be yours to write to", err)
		}
	}
	return err
}

// Done says that a change was made. There is nothing to print on stdout, except the answer with
// --output json.
func (a *App) Done(answer any, format string, args ...any) error {
	a.Say(format, args...)
	return a.Show(answer, func(io.Writer) {})
}
