package api_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// A program written for the HTTP API of a released version works with this one: all its
// routes, parameters and fields exist and mean the same, and nothing more is required.
func TestReleasedRoutesAreServed(t *testing.T) {
	files, err := filepath.Glob("../../testdata/released/*/openapi.json")
	if err != nil || len(files) == 0 {
		t.Fatalf("no released version is recorded: %v", err)
	}
	now := parseDocument(t, generate(t))
	for _, file := range files {
		t.Run(filepath.Base(filepath.Dir(file)), func(t *testing.T) {
			content, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			for _, broken := range compareDocuments(parseDocument(t, content), now) {
				t.Error(broken)
			}
		})
	}
}

// The comparison finds each kind of change that breaks a client, and no other change.
func TestBrokenRoutesAreFound(t *testing.T) {
	old, err := os.ReadFile("../../testdata/released/71ddf92/openapi.json")
	if err != nil {
		t.Fatal(err)
	}
	for what, c := range map[string]struct {
		change func(*document)
		want   string
	}{
		"nothing":           {func(*document) {}, ""},
		"a removed route":   {func(d *document) { delete(d.Paths, "/v1/key/sign") }, "POST /v1/key/sign is missing"},
		"a caller kept out": {func(d *document) { d.Paths["/v1/key/sign"]["post"].Who = nil }, "POST /v1/key/sign: not for user any more"},
		"a field renamed":   {func(d *document) { d.rename("SignRequest", "inputs", "input") }, "POST /v1/key/sign: request.inputs is missing"},
		"an answer renamed": {func(d *document) { d.rename("SignResponse", "signatures", "all") }, "POST /v1/key/sign: answer.signatures is missing"},
		"another type": {func(d *document) { d.Components.Schemas["SignRequest"].Properties["hash"].Type = "integer" },
			"POST /v1/key/sign: request.hash is integer, and was string"},
		"one more is required": {func(d *document) { d.require("SignRequest", "hash") }, "POST /v1/key/sign: request.hash is required now"},
		"an answer less sure": {func(d *document) { d.Components.Schemas["SignResponse"].Required = nil },
			"POST /v1/key/sign: answer.signatures may be left out now"},
		"a field more":       {func(d *document) { d.Components.Schemas["SignRequest"].Properties["new"] = &schema{Type: "string"} }, ""},
		"a sure answer more": {func(d *document) { d.require("SignResponse", "key") }, ""},
		"a route more":       {func(d *document) { d.Paths["/v1/new"] = map[string]*operation{"get": {}} }, ""},
	} {
		now := parseDocument(t, old)
		c.change(now)
		got := compareDocuments(parseDocument(t, old), now)
		if c.want == "" && len(got) > 0 || c.want != "" && !slices.Contains(got, c.want) {
			t.Errorf("%s: %q", what, got)
		}
	}
}

// document is the part of an OpenAPI document that callers depend on.
type document struct {
	Paths      map[string]map[string]*operation
	Components struct{ Schemas map[string]*schema }
}

type operation struct {
	ID         string   `json:"operationId"`
	Who        []string `json:"x-who"`
	Verb       string   `json:"x-verb"`
	Parameters []struct {
		Name, In string
		Required bool
		Schema   *schema
	}
	Request   body `json:"requestBody"`
	Responses map[string]body
}

type body struct {
	Content map[string]struct{ Schema *schema }
	Headers map[string]struct{ Schema *schema }
}

type schema struct {
	Ref        string `json:"$ref"`
	Type       string
	Format     string
	Encoding   string `json:"contentEncoding"`
	Pattern    string
	Properties map[string]*schema
	Required   []string
	Items      *schema
	Additional *schema `json:"additionalProperties"`
}

func parseDocument(t *testing.T, content []byte) *document {
	t.Helper()
	d := &document{}
	if err := json.Unmarshal(content, d); err != nil {
		t.Fatal(err)
	}
	return d
}

func (d *document) rename(typ, from, to string) {
	properties := d.Components.Schemas[typ].Properties
	properties[to] = properties[from]
	delete(properties, from)
}

func (d *document) require(typ, field string) {
	s := d.Components.Schemas[typ]
	s.Required = append(s.Required, field)
}

// comparison collects the changes from old to now that break clients.
type comparison struct {
	old, now *document
	at       string // method and path
	broken   []string
}

func compareDocuments(old, now *document) []string {
	c := &comparison{old: old, now: now}
	for _, path := range slices.Sorted(maps.Keys(old.Paths)) {
		for method, before := range old.Paths[path] {
			c.at = strings.ToUpper(method) + " " + path
			after := now.Paths[path][method]
			if after == nil {
				c.broken = append(c.broken, c.at+" is missing")
				continue
			}
			c.operations(before, after)
		}
	}
	return c.broken
}

func (c *comparison) say(format string, args ...any) {
	c.broken = append(c.broken, c.at+": "+fmt.Sprintf(format, args...))
}

func (c *comparison) operations(before, after *operation) {
	if after.ID != before.ID {
		c.say("is %s, and was %s", after.ID, before.ID)
	}
	if after.Verb != before.Verb {
		c.say("takes the right to %q, and took %q", after.Verb, before.Verb)
	}
	for _, who := range before.Who {
		if !slices.Contains(after.Who, who) {
			c.say("not for %s any more", who)
		}
	}
	parameters := map[string]bool{} // whether each was required
	for _, p := range before.Parameters {
		parameters[p.In+" "+p.Name] = p.Required
		found := false
		for _, q := range after.Parameters {
			if q.In == p.In && q.Name == p.Name {
				found = true
				c.schemas(p.Schema, q.Schema, p.In+" "+p.Name, true, nil)
			}
		}
		if !found {
			c.say("%s %s is missing", p.In, p.Name)
		}
	}
	for _, q := range after.Parameters {
		if q.Required && !parameters[q.In+" "+q.Name] {
			c.say("%s %s is required now", q.In, q.Name)
		}
	}
	if len(before.Request.Content) == 0 && len(after.Request.Content) > 0 {
		c.say("takes a body now")
	}
	c.bodies(before.Request, after.Request, "request", true)
	for status, answer := range before.Responses {
		name := "answer"
		if status == "default" {
			name = "refusal"
		}
		c.bodies(answer, after.Responses[status], name, false)
	}
}

func (c *comparison) bodies(before, after body, name string, request bool) {
	for kind, content := range before.Content {
		now, found := after.Content[kind]
		if !found {
			c.say("%s is no %s any more", name, kind)
			continue
		}
		c.schemas(content.Schema, now.Schema, name, request, nil)
	}
	for header, content := range before.Headers {
		now, found := after.Headers[header]
		if !found {
			c.say("%s has no header %s any more", name, header)
			continue
		}
		c.schemas(content.Schema, now.Schema, name+" "+header, false, nil)
	}
}

// schemas compares the schemas of a request or an answer. within has the types that contain
// at.
func (c *comparison) schemas(before, after *schema, at string, request bool, within []string) {
	if before == nil || after == nil {
		if before != after {
			c.say("%s has another form", at)
		}
		return
	}
	if before.Ref != "" {
		if slices.Contains(within, before.Ref) {
			return
		}
		within = append(slices.Clone(within), before.Ref)
		before = c.old.Components.Schemas[strings.TrimPrefix(before.Ref, "#/components/schemas/")]
	}
	if after.Ref != "" {
		after = c.now.Components.Schemas[strings.TrimPrefix(after.Ref, "#/components/schemas/")]
	}
	kind := func(s *schema) string {
		return strings.Join(strings.Fields(s.Type+" "+s.Format+" "+s.Encoding+" "+s.Pattern), " ")
	}
	if kind(before) != kind(after) {
		c.say("%s is %s, and was %s", at, kind(after), kind(before))
		return
	}
	if before.Items != nil || after.Items != nil {
		c.schemas(before.Items, after.Items, at+"[]", request, within)
	}
	if before.Additional != nil || after.Additional != nil {
		c.schemas(before.Additional, after.Additional, at+".*", request, within)
	}
	for _, name := range slices.Sorted(maps.Keys(before.Properties)) {
		now := after.Properties[name]
		if now == nil {
			c.say("%s.%s is missing", at, name)
			continue
		}
		c.schemas(before.Properties[name], now, at+"."+name, request, within)
	}
	if request {
		for _, name := range after.Required {
			if !slices.Contains(before.Required, name) {
				c.say("%s.%s is required now", at, name)
			}
		}
		return
	}
	for _, name := range before.Required {
		if after.Properties[name] != nil && !slices.Contains(after.Required, name) {
			c.say("%s.%s may be left out now", at, name)
		}
	}
}
