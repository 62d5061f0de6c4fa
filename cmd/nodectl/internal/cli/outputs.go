package cli

import (
	"fmt"
	"io/fs"
	"os"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

const outputFlagAnnotation = "replaces-file"

// MarkOutputFlags marks flags that name a file which the command writes even if it exists. The command then refuses to run if
// that is the caller's key, a secret that another flag names, or a file that the command trusts.
func MarkOutputFlags(c *cobra.Command, flags ...string) {
	for _, name := range flags {
		if err := c.Flags().SetAnnotation(name, outputFlagAnnotation, []string{"true"}); err != nil {
			panic(err) // the flag is not defined
		}
	}
}

// checkOutputs carries out [MarkOutputFlags].
func (a *App) checkOutputs(flags *pflag.FlagSet) error {
	var outputs []*pflag.Flag
	inputs := map[string]string{ // paths by their flags
		"key": a.keyPath(), "cluster": a.ClusterPath(),
		"passphrase-file": a.FlagOrEnv(a.Passphrase, "NODECTL_PASSPHRASE_FILE", ""),
	}
	flags.Visit(func(f *pflag.Flag) {
		path, isSecret := strings.CutPrefix(f.Value.String(), "file:")
		if f.Annotations[outputFlagAnnotation] != nil {
			outputs = append(outputs, f)
		} else if isSecret || f.Name == "root" || f.Name == "config" {
			inputs[f.Name] = path
		}
	})
	for _, output := range outputs {
		for name, path := range inputs {
			if isSameFile(output.Value.String(), path) {
				return UsageErrorf("--%s would replace the file of --%s: name another file", output.Name, name)
			}
		}
	}
	return nil
}

// isSameFile reports whether two paths lead to one regular file.
func isSameFile(one, other string) bool {
	a, errA := os.Stat(one)
	b, errB := os.Stat(other)
	return errA == nil && errB == nil && a.Mode().IsRegular() && os.SameFile(a, b)
}

// CheckWritable checks that a file with this name can be written, and leaves nothing behind.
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

// ExistingContent returns what an output to path would replace, if that can be read.
func ExistingContent(path string) (content []byte) {
	if path != "-" && !atomicfile.IsStream(path) {
		content, _ = os.ReadFile(path)
	}
	return content
}
