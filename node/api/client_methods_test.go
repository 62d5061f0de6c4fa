package api_test

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testpage"
	"github.com/keycustodian/keycustodian/node/api"
)

const generatedHeader = `// Code generated from node/api/routes*.go by "make generate". DO NOT EDIT.

package client

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)
`

// methodNames maps the name of each route to that of its constant in package api.
func methodNames(t *testing.T) map[string]string {
	var source []byte
	files, _ := filepath.Glob("routes*.go")
	for _, file := range files {
		content, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		source = append(source, content...)
	}
	names := map[string]string{}
	for _, constant := range regexp.MustCompile(`(?m)^\t(\w+) += "(.+?)"`).FindAllStringSubmatch(string(source), -1) {
		names[constant[2]] = constant[1]
	}
	for _, r := range api.Routes() {
		if names[r.Name] == "" {
			t.Fatalf("node/api/routes*.go has no constant for the route %s", r.Name)
		}
	}
	return names
}

// generated reports whether the route's method is generated. Client.Random was released with another signature.
func generated(r api.Route) bool { return r.Response != nil && r.Name != api.Random }

// The generator is not in package client, so that it runs even if the generated file no longer compiles.
func TestClientMethodsAreGenerated(t *testing.T) {
	names, source := methodNames(t), generatedHeader
	for _, r := range api.Routes() {
		if generated(r) {
			source += "\n" + methodComment(names[r.Name], r) + methodSource(names[r.Name], r)
		}
	}
	testpage.CheckFile(t, "../client/routes_gen.go", []byte(source))
}

func methodComment(name string, r api.Route) string {
	var callers []string
	for _, who := range r.Who {
		if who == api.User && r.Verb != "" {
			who += api.Who(" (" + r.Verb + ")")
		}
		callers = append(callers, string(who))
	}
	text := fmt.Sprintf("%s calls %s. %s", name, r.Pattern(), r.Doc)
	if r.Secrets != nil {
		text += " The request is never repeated, and the caller wipes the secrets: see [Client.Enter]."
	}
	comment, line := "", "//"
	for _, word := range strings.Fields(text) {
		if len(line)+1+len(word) > 120 {
			comment, line = comment+line+"\n", "//"
		}
		line += " " + word
	}
	return comment + line + "\n//\n// Allowed for: " + strings.Join(callers, ", ") + ".\n"
}

func methodSource(name string, r api.Route) string {
	helper, parameters, arguments := "do", "", "nil"
	switch {
	case r.Request != nil:
		parameters, arguments = fmt.Sprintf(", request %T", r.Request), "request"
	case r.Query != nil:
		parameters, arguments = fmt.Sprintf(", query %T", r.Query), "query"
	case r.Secrets != nil:
		var secrets []string
		for _, secret := range r.Secrets {
			secrets = append(secrets, lowerCamelCase(secret))
		}
		arguments = strings.Join(secrets, ", ")
		helper, parameters = "enter", ", "+arguments+" []byte"
	}
	return fmt.Sprintf("func (c *Client) %s(ctx context.Context%s) (%T, error) {\n", name, parameters, r.Response) +
		fmt.Sprintf("\treturn %s[%T](ctx, c, api.%s, %s)\n}\n", helper, r.Response, name, arguments)
}

// lowerCamelCase turns "SO-PIN" into soPIN, and "seal secret" into sealSecret.
func lowerCamelCase(text string) string {
	words := strings.Fields(strings.ReplaceAll(text, "-", " "))
	name := strings.ToLower(words[0])
	for _, word := range words[1:] {
		name += strings.ToUpper(word[:1]) + word[1:]
	}
	return name
}
