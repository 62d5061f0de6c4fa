package cli

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
)

const outputFlagAnnotation = "replaces-file"

// MarkOutputFlags marks flags that name a file which the command overwrites. So that a mistyped path cannot destroy a
// key, the command then refuses to run if such a flag names one of these protected input files:
//
//   - the caller's key, escrow key, cluster file or passphrase file
//   - a secret that another flag specifies as file:PATH
//   - the file that --root, --config, --identity or --escrow specifies
//   - any escrow file
func MarkOutputFlags(c *cobra.Command, flags ...string) {
	for _, name := range flags {
		if err := c.Flags().SetAnnotation(name, outputFlagAnnotation, []string{"true"}); err != nil {
			panic(err) // the flag is not defined
		}
	}
}

// checkOutputs returns a usage error if a flag marked by [MarkOutputFlags] names one of the protected input files.
func (a *App) checkOutputs(flags *pflag.FlagSet) error {
	var outputs []*pflag.Flag
	inputs := map[string]string{ // maps a flag's name to its path
		"key": a.keyPath(), "cluster": a.ClusterPath(),
		"passphrase-file": a.FlagOrEnv(a.PassphraseFile, "NODECTL_PASSPHRASE_FILE", ""),
	}
	flags.Visit(func(f *pflag.Flag) {
		path, isSecret := strings.CutPrefix(f.Value.String(), "file:")
		if f.Annotations[outputFlagAnnotation] != nil {
			outputs = append(outputs, f)
		} else if isSecret || slices.Contains([]string{"root", "config", "identity", "escrow"}, f.Name) {
			inputs[f.Name] = path
		}
	})
	for _, output := range outputs {
		if isSameFile(output.Value.String(), a.EscrowKeyPath()) {
			return usage.Errorf("--%s would overwrite your escrow key: specify another file", output.Name)
		}
		if isEscrowFile(output.Value.String()) {
			return usage.Errorf("--%s would overwrite an escrow file: specify another file", output.Name)
		}
		for name, path := range inputs {
			if isSameFile(output.Value.String(), path) {
				return usage.Errorf("--%s would overwrite the --%s file: specify another file", output.Name, name)
			}
		}
	}
	return nil
}

// isEscrowFile reports whether path refers to a file that has the content or the extension of an escrow file.
func isEscrowFile(path string) bool {
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() || info.Size() > escrow.MaxFileSize {
		return false
	}
	content, _ := os.ReadFile(path) // an unreadable file fails to parse
	_, err := escrowfile.Parse(path, content)
	return err == nil || filepath.Ext(path) == ".escrow"
}

// isSameFile reports whether two paths refer to the same regular file.
func isSameFile(one, other string) bool {
	a, errA := os.Stat(one)
	b, errB := os.Stat(other)
	return errA == nil && errB == nil && a.Mode().IsRegular() && os.SameFile(a, b)
}

// CheckWritable checks that the named file can be written, by writing and removing a temporary file next to it. A
// stream, such as a pipe or a device, is assumed to be writable.
func CheckWritable(name string) error {
	if info, err := os.Stat(name); err == nil && info.IsDir() {
		return &fs.PathError{Op: "write", Path: name, Err: syscall.EISDIR}
	} else if atomicfile.IsStream(name) {
		return nil
	}
	probe, err := atomicfile.Create(name, atomicfile.Options{Mode: 0o600})
	if err == nil {
		defer probe.Discard()
		_, err = probe.Write([]byte{0}) // a full disk still accepts an empty file
	}
	if err != nil {
		return fmt.Errorf("%s cannot be written: %w", name, err)
	}
	return nil
}

// ExistingContent returns the content that writing to path would replace. The result is empty for stdout, a stream or
// a file that cannot be opened.
func ExistingContent(path string) (content []byte) {
	if path != "-" && !atomicfile.IsStream(path) {
		content, _ = os.ReadFile(path)
	}
	return content
}
