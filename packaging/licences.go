package main

import (
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/google/licensecheck"
)

// This file finds and checks the licences of each part, which is a module that is linked into the programs, or Go's
// standard library. Only the files that are compiled or embedded count. Each is covered by the licence files in the
// nearest directory at or above it, so a subdirectory can have a different licence from its module.
//
// Two other kinds of text must also be shipped: notices, such as NOTICE files, and grants, which are licences inside
// a source comment or a README. Paths are relative to the root of the part, which is ".".

const (
	ownLicence     = "Apache-2.0"
	mozillaLicence = "MPL-2.0"
	// boringDir has a licence file that applies only with GOEXPERIMENT=boringcrypto, which these builds do not use.
	boringDir = "src/crypto/internal/boring"
)

// allowedLicences lists the SPDX identifiers of the licences whose conditions the packages meet. These licences
// require their text to be shipped with the program, and MPL-2.0 also requires a pointer to the source code. Read a
// licence before you add it.
var allowedLicences = []string{ownLicence, "BSD-1-Clause", "BSD-2-Clause", "BSD-3-Clause", "ISC", "MIT", mozillaLicence}

// reviewedHashes lists the SHA-256 hashes of licence files whose additional text was read and adds no condition.
var reviewedHashes = []string{
	"a9acefe76ede3dc382f2b449f968571f796a3bedc8eb0ef53dd4ef41083f3fd3", // sean-/seed: includes code from Go
	"d18f6323b71b0b768bb5e9616e36da390fbd39369a81807cca352de4e4e6aa0b", // yaml: which files have which licence
	"75e1ca97a84a9da6051dee0114333388216f2c4a5a028296b882ff3d57274735", // blackfriday: a preface names the licence
}

var (
	licenceFilePattern = regexp.MustCompile(`(?i)^((un)?licen[cs]e|copying)([-_.].*)?$`)
	noticeFilePattern  = regexp.MustCompile(`(?i)^(notice|copyright|patents)(\.(txt|md))?$`)
	titleOnly          = regexp.MustCompile(`^\s*(The )?((MIT|ISC|BSD \d-Clause) License( \(MIT\))?)?\s*$`)
	commentPattern     = regexp.MustCompile(`(?m)(?:^[ \t]*//.*\n)+|(?s:/\*.*?\*/)`)
	licenceTag         = regexp.MustCompile(`SPDX-License-Identifier:[ \t]*([\w.+() -]*[\w+)])`)
	copyrightClaim     = regexp.MustCompile(`(?i)copyright\s+(\(c\)|©|\d{4})|@license|SPDX-License-Identifier`)
)

// grantPhrases identify a comment or README that contains a licence of its own, as is common in copied code.
var grantPhrases = []string{
	"Permission is hereby granted", "Redistribution and use", "Permission to use, copy", "General Public License",
	"OASIS IPR Policy",
}

// A text is a licence or a notice. file is its source, relative to the directory of its part.
type text struct{ file, content string }

// readLicences collects the licences and notices that apply to the used files of p. It fails if a licence is missing,
// unknown or not allowed.
func (p *part) readLicences() error {
	var licenceDirs []string
	for _, dir := range slices.Compact(slices.Sorted(slices.Values(p.dirs))) {
		nearest, err := p.readUpwards(dir)
		if err != nil {
			return err
		}
		licenceDirs = append(licenceDirs, nearest)
	}
	if !p.isMainModule && !slices.Contains(licenceDirs, ".") { // The root licence covers none of the used files.
		p.licensedDirs = slices.Compact(slices.Sorted(slices.Values(licenceDirs)))
	}

	for _, file := range slices.Concat(p.sources, p.embedded) {
		if err := p.readComments(file); err != nil {
			return err
		}
	}

	slices.Sort(p.licences)
	p.licences = slices.Compact(p.licences)
	// List the texts nearest to the root first.
	slices.SortStableFunc(p.texts, func(a, b text) int {
		return strings.Count(a.file, "/") - strings.Count(b.file, "/")
	})
	return nil
}

// readUpwards walks from the directory start up to the root of the part. It collects all notices on the way, and the
// licence files of the nearest directory that has any, and returns that directory. The root of the main module is
// skipped, so the result can be "" for that module.
func (p *part) readUpwards(start string) (nearest string, err error) {
	for dir := start; ; dir = filepath.Dir(dir) {
		if p.isMainModule && dir == "." { // The packages already include the project's LICENSE and NOTICE.
			return nearest, p.checkEmbedded(start, nearest)
		}
		entries, err := os.ReadDir(filepath.Join(p.dir, dir))
		if err != nil {
			return "", err
		}
		for _, entry := range entries {
			name := entry.Name()
			isBoringCrypto := p.path == standardLibrary && dir == boringDir
			switch file := filepath.Join(dir, name); {
			case entry.IsDir() || filepath.Ext(name) == ".go" || isBoringCrypto:
				// Skip the entry, even if it has a name such as license.go.
			case licenceFilePattern.MatchString(name) && (nearest == "" || nearest == dir):
				nearest = dir
				err = p.readFile(file, p.addLicenceFile)
			case noticeFilePattern.MatchString(name):
				err = p.readFile(file, p.addText)
			case name == "README" && dir != ".":
				err = p.readFile(file, p.addIfGrant)
			}
			if err != nil {
				return "", err
			}
		}
		if dir == "." && nearest == "" {
			return "", fmt.Errorf("no licence file covers the directory %q, so the module cannot be used", start)
		} else if dir == "." {
			return nearest, nil
		}
	}
}

// checkEmbedded rejects a third-party file in dir, such as a script or font of the web console, that is embedded
// without its licence. licenceDir is the directory whose licence file covers dir, or "" if there is none.
func (p *part) checkEmbedded(dir, licenceDir string) error {
	for _, file := range p.embedded {
		if licenceDir != "" || filepath.Dir(file) != dir {
			continue
		}
		content, err := os.ReadFile(filepath.Join(p.dir, file))
		if err != nil {
			return err
		}
		if copyrightClaim.Match(content) {
			return fmt.Errorf("%s is embedded and mentions a copyright or licence; "+
				"move it to its own directory, together with its LICENSE file", file)
		}
	}
	return nil
}

// readFile reads a file and passes it to use, unless p.texts already has a text from that file.
func (p *part) readFile(file string, use func(text) error) error {
	if slices.ContainsFunc(p.texts, func(t text) bool { return t.file == file }) {
		return nil
	}
	content, err := os.ReadFile(filepath.Join(p.dir, file))
	if err != nil {
		return err
	}
	return use(text{file, string(content)})
}

// readComments checks the SPDX tags of a source file, and records the comments that contain a licence.
func (p *part) readComments(file string) error {
	return p.readFile(file, func(t text) error {
		for _, tag := range licenceTag.FindAllStringSubmatch(t.content, -1) {
			if err := p.addLicenceID(file, tag[1]); err != nil {
				return err
			}
		}
		if !hasGrant(t.content) {
			return nil
		}
		for _, c := range commentPattern.FindAllString(t.content, -1) {
			if err := p.addIfGrant(text{file, c}); err != nil {
				return err
			}
		}
		return nil
	})
}

func hasGrant(content string) bool {
	return slices.ContainsFunc(grantPhrases, func(words string) bool { return strings.Contains(content, words) })
}

// addIfGrant records t if it contains one of grantPhrases. Some short grants have no SPDX identifier, and are
// recorded without a check against allowedLicences.
func (p *part) addIfGrant(t text) error {
	if !hasGrant(t.content) {
		return nil
	}
	return p.addLicenceText(t, licensecheck.Scan([]byte(t.content)))
}

// addLicenceFile records a licence file. Any text other than known licences and a title could be an additional
// condition, so it is an error unless the file is in reviewedHashes.
func (p *part) addLicenceFile(t text) error {
	found := licensecheck.Scan([]byte(t.content))
	if len(found.Match) == 0 {
		return fmt.Errorf("%s contains an unknown licence, so the module cannot be used", t.file)
	}
	if err := p.addLicenceText(t, found); err != nil {
		return err
	}

	rest := t.content
	for _, match := range slices.Backward(found.Match) {
		rest = rest[:match.Start] + rest[match.End:]
	}
	sum := fmt.Sprintf("%x", sha256.Sum256([]byte(t.content)))
	if !titleOnly.MatchString(rest) && !slices.Contains(reviewedHashes, sum) {
		return fmt.Errorf("%s has unknown text, %.200q; if that text imposes no further condition, "+
			"add %s to reviewedHashes in packaging/licences.go", t.file, strings.TrimSpace(rest), sum)
	}
	return nil
}

func (p *part) addLicenceText(t text, found licensecheck.Coverage) error {
	for _, match := range found.Match {
		if err := p.addLicenceID(t.file, match.ID); err != nil {
			return err
		}
	}
	return p.addText(t)
}

func (p *part) addText(t text) error {
	p.texts = append(p.texts, t)
	return nil
}

func (p *part) addLicenceID(file, licence string) error {
	if !slices.Contains(allowedLicences, licence) {
		return fmt.Errorf("%s has the licence %s, which is not allowed; see allowedLicences in packaging/licences.go",
			file, licence)
	}
	p.licences = append(p.licences, licence)
	return nil
}
