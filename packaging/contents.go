package main

import (
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// A file is a file or directory to be packed. Its path is relative to /usr in a deb or rpm, to /usr/local in a tar.gz
// archive, and to the root in a container image.
type file struct {
	path    string
	content []byte
	mode    os.FileMode
}

// doc returns the path of a file in the package's documentation directory.
func (b *build) doc(name string) string { return "share/doc/" + b.name + "/" + name }

const polkitRule = "share/polkit-1/rules.d/60-keycustodian.rules"

// noGeneratedFiles is passed instead of a directory to omit the man pages and completion scripts.
const noGeneratedFiles = ""

// contents returns the files of a package, sorted by path. generatedDir contains the man pages and completion
// scripts, or is noGeneratedFiles. format is "deb", "rpm" or "tar".
func (b *build) contents(generatedDir, format string) ([]file, error) {
	all := []file{{b.doc(noticesFile), notices(b.parts, nil), 0o644}}
	// add reads source into the package at path. Its first error is stored in readErr and returned at the end.
	var readErr error
	add := func(path, source string, mode os.FileMode) {
		content, err := os.ReadFile(source)
		if err != nil && readErr == nil {
			readErr = err
		}
		all = append(all, file{path, content, mode})
	}

	built, err := os.ReadDir(b.dir)
	if err != nil {
		return nil, err
	}
	for _, p := range built {
		add("bin/"+p.Name(), b.program(p.Name()), 0o755)
	}
	for _, name := range []string{"LICENSE", "NOTICE", "README.md", "CHANGELOG.md", "SECURITY.md"} {
		add(b.doc(name), filepath.Join(root, name), 0o644)
	}
	// The manual has the same position relative to these files as in the checkout, so that relative links work.
	err = fs.WalkDir(os.DirFS(root), "docs", func(path string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() && !strings.HasPrefix(entry.Name(), ".") {
			add(b.doc(path), filepath.Join(root, path), 0o644)
		}
		return err
	})
	if err != nil {
		return nil, err
	}

	// Examples that are systemd units are installed as units. The other examples are documentation.
	examples, err := filepath.Glob(filepath.Join(root, "docs/examples/*"))
	if err != nil || len(examples) == 0 {
		return nil, errors.Join(errors.New("no files found in docs/examples"), err)
	}
	for _, example := range examples {
		name := filepath.Base(example)
		switch filepath.Ext(name) {
		case ".service", ".socket":
			if b.system != "linux" {
				continue
			}
			unit, err := os.ReadFile(example)
			if err != nil {
				return nil, err
			}
			unit, err = installedUnit(unit, format == "tar")
			if err != nil {
				return nil, fmt.Errorf("%s: %w", example, err)
			}
			all = append(all, file{"lib/systemd/system/" + name, unit, 0o644})
		default:
			if !strings.HasSuffix(name, "_test.yaml") {
				add(b.doc("examples/"+name), example, 0o644)
			}
		}
	}

	if b.hardware && format != "tar" {
		// Without this rule, a pcscd that is built with polkit refuses the node's user. The rule is not a configuration
		// file, so every upgrade installs it. A file of the same name in /etc/polkit-1/rules.d overrides it.
		add(polkitRule, filepath.Join(root, "docs/examples/keycustodian-pcsc.rules"), 0o644)
	}
	if generatedDir != noGeneratedFiles {
		more, err := generatedFiles(generatedDir, format)
		all, readErr = append(all, more...), errors.Join(readErr, err)
	}
	if format == "deb" {
		more, err := b.debianFiles()
		all, readErr = append(all, more...), errors.Join(readErr, err)
	}
	slices.SortFunc(all, func(a, b file) int { return strings.Compare(a.path, b.path) })
	return all, readErr
}

// generatedFiles returns the completion scripts and man pages, at the paths that the shells and man search.
func generatedFiles(generated, format string) ([]file, error) {
	paths := map[string]string{
		"bash": "share/bash-completion/completions/nodectl",
		"zsh":  "share/zsh/site-functions/_nodectl",
		"fish": "share/fish/vendor_completions.d/nodectl.fish",
	}
	if format == "deb" { // Debian's zsh has site-functions only below /usr/local
		paths["zsh"] = "share/zsh/vendor-completions/_nodectl"
	}
	pages, err := fs.Glob(os.DirFS(generated), "man1/*.1")
	if err != nil {
		return nil, err
	}
	for _, page := range pages {
		paths[page] = "share/man/" + page + ".gz"
	}
	var all []file
	for source, path := range paths {
		content, err := os.ReadFile(filepath.Join(generated, source))
		if err != nil {
			return nil, err
		}
		if filepath.Ext(path) == ".gz" {
			content = compressed(content)
		}
		all = append(all, file{path, content, 0o644})
	}
	return all, nil
}

func compressed(content []byte) []byte {
	var packed bytes.Buffer
	w, _ := gzip.NewWriterLevel(&packed, gzip.BestCompression)
	w.Write(content)
	w.Close()
	return packed.Bytes()
}

// installedUnit converts an example from docs into an installable systemd unit. It removes the first line, which
// tells the reader where to put the file. The examples run programs in /usr/local/bin, which it changes to /usr/bin
// unless the unit is for an archive.
func installedUnit(example []byte, archive bool) ([]byte, error) {
	first, unit, _ := bytes.Cut(example, []byte("\n"))
	if !bytes.HasPrefix(first, []byte("# /etc/systemd/system/")) {
		return nil, errors.New(`the first line of an example unit must start with "# /etc/systemd/system/"`)
	}
	if !archive {
		unit = bytes.ReplaceAll(unit, []byte("=/usr/local/bin/"), []byte("=/usr/bin/"))
	}
	return unit, nil
}
