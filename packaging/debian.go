package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// maintainer includes an email address because Debian requires one. The project has none, so the address is in the
// reserved domain .invalid (RFC 2606).
const maintainer = "The keycustodian authors <keycustodian@keycustodian.invalid>"

// revision is the Debian revision and the RPM release: the suffix that follows the upstream version.
const revision = "1"

// debianFiles returns the files that Debian policy requires, and the overrides for lintian, Debian's package checker.
func (b *build) debianFiles() ([]file, error) {
	notice, err := os.ReadFile(filepath.Join(root, "NOTICE"))
	if err != nil {
		return nil, err
	}
	changes, err := os.ReadFile(filepath.Join(root, "CHANGELOG.md"))
	if err != nil {
		return nil, err
	}

	// Minimal systems delete everything else in /usr/share/doc, so this file includes the third-party licences.
	copyright := fmt.Appendf(notice, "\nSource: %s\n\n%s\n\n%s",
		homepage, commonApache, notices(b.parts, withoutApache))
	entry := fmt.Appendf(nil,
		"%s (%s-%s) unstable; urgency=medium\n\n  * Built from one commit. changelog.gz lists the changes of each release.\n\n"+
			" -- %s  %s\n", b.name, b.version, revision, maintainer, b.time.UTC().Format(time.RFC1123Z))
	return []file{
		{b.doc("copyright"), copyright, 0o644},
		{b.doc("changelog.gz"), compressed(changes), 0o644},
		{b.doc("changelog.Debian.gz"), compressed(entry), 0o644},
		{"share/lintian/overrides/" + b.name, b.overrides(), 0o644},
	}, nil
}

const commonApache = "The Apache License, Version 2.0, is in /usr/share/common-licenses/Apache-2.0."

// withoutApache replaces the terms of the Apache License with a reference to Debian's copy (Debian policy, 12.5).
func withoutApache(content string) string {
	before, terms, found := strings.Cut(content, "TERMS AND CONDITIONS FOR USE, REPRODUCTION, AND DISTRIBUTION")
	_, after, ends := strings.Cut(terms, "such warranty or additional liability.")
	if !found || !ends {
		return content
	}
	return before + commonApache + after
}

// overrides returns the file that suppresses the unavoidable lintian findings, each with its reason.
func (b *build) overrides() []byte {
	var out []byte
	override := func(tag, reason string) { out = fmt.Appendf(out, "# %s\n%s: %s\n", reason, b.name, tag) }
	override("initial-upload-closes-no-bugs", "The package is not uploaded to Debian.")
	override("command-with-path-in-maintainer-script /usr/sbin/policy-rc.d *", "Its interface fixes this path.")
	if !b.hardware {
		override("statically-linked-binary [usr/bin/*]", "The programs are written in Go, and need no C library.")
	}
	return out
}
