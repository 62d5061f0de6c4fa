package dkekcmd

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/keys/passwordparts"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// passwordFlags specifies where the passwords of share files come from. sc-hsm-tool can split such a password into
// parts, one for each of several people, who are called custodians.
type passwordFlags struct {
	sources    []string // where to read each password or part, such as "prompt"; see [secret.ParseSource]
	partCounts []int    // how many custodians have a part of each file's password
}

func (f *passwordFlags) register(c *cobra.Command) {
	c.Flags().StringArrayVar(&f.sources, "password-source", nil,
		"password of each file in order, or one for all files, "+cli.SourceHelp+" (the default)")
	c.Flags().IntSliceVar(&f.partCounts, "password-parts", nil,
		"`NUMBER` of custodians who each enter a part of a password that sc-hsm-tool split; "+
			"one value for all files, or one for each; 1 means a whole password")
}

func (f *passwordFlags) anySet() bool { return len(f.sources)+len(f.partCounts) > 0 }

// sourcesPerFile returns the password sources for each of count files: one source for a whole password, or one for
// each part. A flag with a single value applies to all files.
func (f *passwordFlags) sourcesPerFile(count int) ([][]string, error) {
	if len(f.partCounts) > 1 && len(f.partCounts) != count {
		return nil, usage.Errorf("--password-parts has %d values for %s: specify one for all, or one for each",
			len(f.partCounts), words.Count(count, "file"))
	}
	sources, total := make([][]string, count), 0
	for i := range sources {
		parts := 1
		if len(f.partCounts) > 0 {
			parts = f.partCounts[min(i, len(f.partCounts)-1)]
		}
		if parts < 1 || parts > passwordparts.Max {
			return nil, usage.Errorf("--password-parts must be between 1 and %d, not %d", passwordparts.Max, parts)
		}
		for range parts {
			source := "prompt"
			if len(f.sources) > 0 {
				source = f.sources[min(total, len(f.sources)-1)]
			}
			sources[i] = append(sources[i], source)
			total++
		}
	}
	if len(f.sources) > 1 && len(f.sources) != total {
		return nil, usage.Errorf("--password-source has %d values for %d passwords or password parts: "+
			"specify one for all, or one for each", len(f.sources), total)
	}
	return sources, nil
}

// readPassword reads the password of a share file from source. label describes the password to the user.
func readPassword(ctx context.Context, source, label string) (*secret.Bytes, error) {
	fetch, err := secret.ParseSource(source, label)
	if err != nil {
		return nil, &usage.Error{Cause: err}
	}
	password, err := fetch(ctx)
	if err != nil {
		return nil, cli.WithSourceHint(source, err)
	}
	return password, nil
}

// readPasswordParts reads the parts of each password that has several sources. It detects most mistakes in them
// before the slow decryption starts. The caller must wipe the parts, even after an error.
func readPasswordParts(ctx context.Context, files []string, sources [][]string) ([]passwordparts.Parts, error) {
	all := make([]passwordparts.Parts, len(files))
	for i, name := range files {
		custodians := len(sources[i])
		if custodians == 1 {
			continue
		}
		for n, source := range sources[i] {
			label := fmt.Sprintf("%s, custodian %d of %d", name, n+1, custodians)
			if err := readPasswordPart(ctx, &all[i], source, label); err != nil {
				return all, err
			}
		}
		for j := range i {
			if all[i].SamePassword(&all[j]) {
				return all, cli.WithHint("for each file, enter the parts that sc-hsm-tool printed for that file",
					fmt.Errorf("the password parts for %s belong to the same password as those for %s", name, files[j]))
			}
		}
	}
	return all, nil
}

// readPasswordPart reads one custodian's part and adds it to parts. A prompt is repeated until the input passes
// parts.Check, which cannot detect every mistake.
func readPasswordPart(ctx context.Context, parts *passwordparts.Parts, source, label string) error {
	fetch, err := secret.ParseSource(source, label)
	if err != nil {
		return &usage.Error{Cause: err}
	}
	fetch = secret.WithMultilinePrompt(fetch, "type what sc-hsm-tool showed you", passwordparts.Labels, parts.Check)
	text, err := fetch(ctx)
	if err != nil {
		return cli.WithSourceHint(source, err)
	}
	defer text.Wipe()
	if err := parts.Add(text); err != nil {
		return cli.WithSourceHint(source, fmt.Errorf("%s: %w", label, err))
	}
	return nil
}
