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

// standardLibrary is the path of the part that represents Go's runtime and standard library.
const standardLibrary = "std"

// A part is a module that contributes files to the programs, Go's standard library, or a Debian package that
// contributes libraries to a container image.
type part struct {
	path, version string
	dir           string
	isMainModule  bool     // whether this is keycustodian itself
	dirs          []string // the directories of the used files, relative to dir
	sources       []string // the files that are compiled, relative to dir
	embedded      []string // the files that are embedded, relative to dir

	// readLicences sets the following fields.
	licences     []string // SPDX identifiers, sorted
	texts        []text   // the licences and notices to ship
	licensedDirs []string // the separately licensed directories, if nothing else in the module is used

	// Only a Debian package has the following fields.
	distribution, arch string
	sourcePackage      string // NAME=VERSION, as apt-get source accepts it
}

func (p *part) isDebianPackage() bool { return p.sourcePackage != "" }

// listedPackage is a package in the output of go list -json.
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

// linkedParts returns the parts of the given programs with their licences, sorted by path. The main module is
// included only if it contains third-party licences or notices. goCommand must return a go command with the working
// directory and environment of the build.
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

	// Group the listed packages by module.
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
		// Report the target of a replace directive, unless it is a local directory, which has no version.
		if m.Replace != nil && m.Replace.Version != "" {
			m = m.Replace
		}
		if byPath[m.Path] == nil {
			byPath[m.Path] = &part{path: m.Path, version: m.Version, dir: m.Dir, isMainModule: m.Main}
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
		} else if !p.isMainModule || len(p.texts) > 0 {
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
