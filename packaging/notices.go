package main

import (
	"fmt"
	"slices"
	"strings"

	"golang.org/x/mod/module"
)

// noticesFile is the name of the file with the third-party licences. NOTICE refers to it.
const noticesFile = "THIRD-PARTY-NOTICES"

// notices returns the content of noticesFile: a list of the parts (the linked modules and Go's standard library),
// followed by their licence texts. A repeated text is replaced with a reference to its first occurrence.
// If shorten is non-nil, it is applied to each text first.
func notices(parts []*part, shorten func(content string) string) []byte {
	out := []byte("The programs in this package contain third-party code. This generated file lists the\n" +
		"linked modules, followed by their licences and notices.\n\n")
	for _, p := range parts {
		out = fmt.Appendf(out, "  %s: %s\n", p.title(), strings.Join(p.licences, ", "))
	}

	firstSeen := map[string]string{}
	for _, p := range parts {
		out = fmt.Appendf(out, "\n%s\n%s\n", strings.Repeat("=", 78), p.title())
		for _, remark := range []string{p.scopeNote(), p.sourceNote()} {
			if remark != "" {
				out = fmt.Appendf(out, "\n%s\n", remark)
			}
		}
		for _, t := range p.texts {
			content := strings.Trim(strings.ReplaceAll(t.content, "\r\n", "\n"), "\n")
			if shorten != nil {
				content = shorten(content)
			}
			if first := firstSeen[content]; first != "" {
				content = "The same text as " + first + ", above."
			} else {
				firstSeen[content] = t.file + " of " + p.title()
			}
			out = fmt.Appendf(out, "\n---- %s\n\n%s\n", t.file, content)
		}
	}
	return out
}

func (p *part) title() string {
	if p.path == standardLibrary {
		return "Go " + p.version + " (runtime and standard library)"
	}
	return strings.TrimSpace(p.path + " " + p.version)
}

// scopeNote returns a sentence that lists the used directories of a module if its root licence covers none of them,
// and "" otherwise.
func (p *part) scopeNote() string {
	if len(p.licensedDirs) == 0 {
		return ""
	}
	return fmt.Sprintf("Of this module only %s (%s) is used, which has a licence of its own.",
		strings.Join(p.licensedDirs, ", "), strings.Join(p.licences, ", "))
}

// lesserGPLNote promises the source code that RELEASING.md publishes with each release.
const lesserGPLNote = `nodectl uses this library, which is covered by the GNU Lesser General Public
License, below. The library is unchanged and linked dynamically, so you can
replace it with your own version. Its source code is the source package
%[1]s of the distribution %[2]s. Each release of keycustodian
offers that package for download beside this image. You can also run:

    apt-get source %[1]s

If you distribute this image, you must also provide that source code.`

// sourceNote returns directions to the source code of a third-party module under MPL-2.0, whose section 3.2 requires
// them, or the notice that sections 4 and 6 of the LGPL require. It returns "" for other parts.
func (p *part) sourceNote() string {
	if slices.Contains(p.licences, lesserGPL) {
		return fmt.Sprintf(lesserGPLNote, p.sourcePackage, p.distribution)
	}
	if !slices.Contains(p.licences, mozillaLicence) || p.isMainModule {
		return ""
	}
	repository, _, _ := module.SplitPathVersion(p.path)
	return fmt.Sprintf(
		"It is used without changes. Its source code is available under the MPL-2.0\nat https://%s, and by\n\n    go mod download %s@%s",
		repository, p.path, p.version)
}

// licenceOf returns the SPDX licence expression for programs that consist of the given parts.
func licenceOf(parts []*part) string {
	all := []string{ownLicence}
	for _, p := range parts {
		all = append(all, p.licences...)
	}
	slices.Sort(all)
	return strings.Join(slices.Compact(all), " AND ")
}
