package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// standardLibrary is the name of the part that is Go's runtime and standard library.
const standardLibrary = "std"

// part is a module of which something is in the programs, or Go itself.
type part struct {
	path, version string
	dir           string
	own           bool     // it is the module of the programs
	dirs          []string // those with files that are in the programs, relative to dir
	sources       []string // the files that are compiled, relative to dir
	embedded      []string // the files that are embedded, relative to dir

	// readLicences sets these.
	licences     []string // SPDX identifiers, in order
	texts        []text
	licensedDirs []string // the folders with a licence of their own, if nothing else of the module is used
}

// listedPackage is what `go list` says of a package.
type listedPackage struct {
	Dir, Root                                             string
	Standard                                              bool
	GoFiles, CgoFiles, CFiles, HFiles, SFiles, EmbedFiles []string
	Module                                                *listedModule
}

type listedModule struct {
	Path, Version, Dir string
	Main               bool
	Replace            *listedModule
}

// linkedParts returns the parts of programs with their licences, in the order of their paths. The programs'
// own module is among them only if it has files under another licence. goCommand returns the go command
// in the folder and with the settings of the build.
func linkedParts(goCommand func(args ...string) *exec.Cmd, flagsAndPrograms ...string) ([]*part, error) {
	version, err := output(goCommand("env", "GOVERSION"))
	if err != nil {
		return nil, err
	}
	goVersion, _, _ := strings.Cut(strings.TrimPrefix(strings.TrimSpace(string(version)), "go"), " ")
	fields := "-json=Dir,Root,Standard,Module,GoFiles,CgoFiles,CFiles,HFiles,SFiles,EmbedFiles"
	list, err := output(goCommand(append([]string{"list", "-deps", fields}, flagsAndPrograms...)...))
	if err != nil {
		return nil, err
	}
	byPath := map[string]*part{}
	for in := json.NewDecoder(bytes.NewReader(list)); ; {
		var listed listedPackage
		if err := in.Decode(&listed); err == io.EOF {
			break
		} else if err != nil {
			return nil, fmt.Errorf("go list: %w", err)
		}
		m := &listedModule{Path: standardLibrary, Version: goVersion, Dir: listed.Root}
		if !listed.Standard {
			m = listed.Module
		}
		if m.Replace != nil && m.Replace.Version != "" { // a folder in its place has no name
			m = m.Replace
		}
		if byPath[m.Path] == nil {
			byPath[m.Path] = &part{path: m.Path, version: m.Version, dir: m.Dir, own: m.Main}
		}
		if err := byPath[m.Path].add(&listed); err != nil {
			return nil, err
		}
	}
	var parts []*part
	var licenceErr error
	for _, path := range slices.Sorted(maps.Keys(byPath)) {
		p := byPath[path]
		if err := p.readLicences(); err != nil {
			licenceErr = errors.Join(licenceErr, fmt.Errorf("%s: %w", path, err))
		} else if !p.own || len(p.texts) > 0 {
			parts = append(parts, p)
		}
	}
	return parts, licenceErr
}

// add records the files of a package.
func (p *part) add(listed *listedPackage) error {
	dir, err := filepath.Rel(p.dir, listed.Dir)
	if err != nil {
		return err
	}
	p.dirs = append(p.dirs, dir)
	for _, name := range slices.Concat(listed.GoFiles, listed.CgoFiles, listed.CFiles, listed.HFiles, listed.SFiles) {
		p.sources = append(p.sources, filepath.Join(dir, name))
	}
	for _, name := range listed.EmbedFiles {
		p.embedded = append(p.embedded, filepath.Join(dir, name))
		p.dirs = append(p.dirs, filepath.Dir(filepath.Join(dir, name)))
	}
	return nil
}

func output(cmd *exec.Cmd) ([]byte, error) {
	cmd.Stderr = os.Stderr
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("%s: %w", strings.Join(cmd.Args[:2], " "), err)
	}
	return out, nil
}
