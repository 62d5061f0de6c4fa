package main

import (
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// userPackages are the Go packages to which the manual sends people.
var userPackages = []string{
	"hsm", "hsm/drivers", "hsm/hsmtest", "hsm/standalone", "node", "node/api", "node/client", "node/envelope",
	"node/etcdraft", "node/nodetest", "node/operator", "node/raftfsm",
}

// documented lists the names that the user docs show. The help and the reference show every command, flag, setting and
// route, so only the Go packages and names are filtered.
func (m *generator) documented() {
	all := filepath.Join(m.work, "names")
	m.run("go", "test", "-vet=off", "-run", "^TestReleasedNamesExist$", "./cmd/nodectl", "-names", all)
	shown := wordsOfUserDocs()
	var list strings.Builder
	for line := range strings.Lines(readMatching(all)) {
		kind, name, _ := strings.Cut(strings.TrimSpace(line), " ")
		isShown := true
		switch kind {
		case "package":
			isShown = slices.Contains(userPackages, name)
		case "go":
			// The docs select a field or method from a variable, so a member counts if its type and its name appear.
			parts := strings.Split(name, ".")
			isShown = shown[parts[0]+"."+parts[1]] && (len(parts) == 2 || shown[parts[2]])
		}
		if isShown {
			list.WriteString(line)
		}
	}
	m.writeFile("documented.txt", []byte(list.String()))
}

// wordsOfUserDocs returns the Go identifiers in the README, the manual, and the comments and examples of userPackages.
// The set has qualified names, such as client.New, and the names of fields and methods.
func wordsOfUserDocs() map[string]bool {
	text := readMatching("README.md") + readMatching("docs/*.md") + readMatching("docs/*/*.md")
	packageComment := regexp.MustCompile(`(?m)^(//.*\n)+package `)
	ownLink := regexp.MustCompile(`\[\*?([A-Z])`)
	for _, dir := range userPackages {
		comments := strings.Join(packageComment.FindAllString(readMatching(dir+"/*.go"), -1), "\n")
		text += ownLink.ReplaceAllString(comments, "["+path.Base(dir)+".$1") + readMatching(dir+"/example*_test.go")
	}
	words := map[string]bool{}
	for _, pattern := range []string{`\b([a-z]\w*\.[A-Z]\w*)`, "[.`]([A-Z]\\w*)", `\b([A-Z]\w*):`} {
		for _, match := range regexp.MustCompile(pattern).FindAllStringSubmatch(text, -1) {
			words[match[1]] = true
		}
	}
	return words
}

// readMatching returns the joined content of the files that match pattern.
func readMatching(pattern string) string {
	files, err := filepath.Glob(pattern)
	check(err)
	var text strings.Builder
	for _, file := range files {
		content, err := os.ReadFile(file)
		check(err)
		text.Write(content)
	}
	return text.String()
}
