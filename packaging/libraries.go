package main

import (
	"debug/elf"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path"
	"regexp"
	"slices"
	"strings"
)

// This file collects the shared libraries for the container image with the hardware drivers. They are copied from the
// Debian packages that are installed on this machine, so the image depends on the versions of those packages.

const (
	lesserGPL     = "LGPL-2.1-or-later"
	lesserGPLFile = "/usr/share/common-licenses/LGPL-2.1"
	// libraryDir is on the dynamic loader's default search path for every architecture.
	libraryDir = "usr/lib"
	// pcscDelegate is the library that newer versions of libpcsclite load at run time. No ELF header names it.
	pcscDelegate = "libpcsclite_real.so.1"
)

// libraryPackages maps the Debian packages from which the image may take libraries to the main licences of those
// libraries. Read a package's copyright file before you add it.
var libraryPackages = map[string][]string{
	"libc6":        {lesserGPL},
	"libpcsclite1": {"BSD-3-Clause", "ISC"},
}

var distributionID = regexp.MustCompile(`(?m)^ID="?([\w.-]+)`)

// debianPart describes an installed package of libraryPackages, with its licence texts.
func debianPart(name, arch string) (*part, error) {
	const format = "${Version} ${source:Package}=${source:Version}"
	fields, err := output(exec.Command("dpkg-query", "--show", "--showformat", format, name+":"+arch))
	if err != nil {
		return nil, fmt.Errorf("the image requires the package %s:%s: %w", name, arch, err)
	}
	release, err := os.ReadFile("/etc/os-release")
	if err != nil {
		return nil, err
	}
	id := distributionID.FindSubmatch(release)
	if id == nil {
		return nil, fmt.Errorf("/etc/os-release has no ID, which the bill of materials requires for %s", name)
	}

	p := &part{path: name, dir: "/", licences: libraryPackages[name], distribution: string(id[1]), arch: arch}
	p.version, p.sourcePackage, _ = strings.Cut(string(fields), " ")
	if err := p.readFile("/usr/share/doc/"+name+"/copyright", p.addText); err != nil {
		return nil, err
	}
	if slices.Contains(p.licences, lesserGPL) { // Debian's copyright file only refers to the text.
		err = p.readFile(lesserGPLFile, p.addText)
	}
	return p, err
}

// sharedLibraries returns the dynamic loader and the libraries that program needs, directly or indirectly, at their
// paths in the image. It fails if one of them belongs to none of the given packages, whose licences the image has.
func sharedLibraries(program string, packages []*part) ([]file, error) {
	installed := map[string]string{} // from the name of a file to its path
	for _, p := range packages {
		list, err := output(exec.Command("dpkg-query", "--listfiles", p.path+":"+p.arch))
		if err != nil {
			return nil, err
		}
		for _, source := range strings.Split(string(list), "\n") {
			installed[path.Base(source)] = source
		}
	}

	loader, needed, err := dynamicDependencies(program)
	if err != nil {
		return nil, err
	}
	needed = append(needed, path.Base(loader))
	if installed[pcscDelegate] != "" {
		needed = append(needed, pcscDelegate)
	}
	var all []file
	for copied := map[string]bool{}; len(needed) > 0; needed = needed[1:] {
		name := needed[0]
		if copied[name] {
			continue
		}
		copied[name] = true
		if installed[name] == "" {
			return nil, fmt.Errorf("%s requires %s; add its package to libraryPackages in packaging/libraries.go",
				path.Base(program), name)
		}
		content, err := os.ReadFile(installed[name])
		if err != nil {
			return nil, err
		}
		_, indirect, err := dynamicDependencies(installed[name])
		if err != nil {
			return nil, err
		}
		needed = append(needed, indirect...)

		if name == path.Base(loader) {
			all = append(all, directories(path.Dir(loader[1:]))...)
			all = append(all, file{loader[1:], content, 0o755})
		} else {
			all = append(all, file{libraryDir + "/" + name, content, 0o644})
		}
	}
	return append(directories(libraryDir), all...), nil
}

// dynamicDependencies returns the path of an ELF file's dynamic loader, if it names one, and the names of the libraries
// that it imports. Unlike ldd, it also works for other architectures.
func dynamicDependencies(name string) (loader string, libraries []string, err error) {
	f, err := elf.Open(name)
	if err != nil {
		return "", nil, err
	}
	defer f.Close()
	for _, segment := range f.Progs {
		if segment.Type == elf.PT_INTERP {
			content, err := io.ReadAll(segment.Open())
			if err != nil {
				return "", nil, err
			}
			loader = strings.TrimRight(string(content), "\x00")
		}
	}
	libraries, err = f.ImportedLibraries()
	return loader, libraries, err
}
