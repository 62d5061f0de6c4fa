package vault

// This file sends a request of TestReleasedAgentAnswersAlike to one agent, and makes its answer comparable.

import (
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"path"
	"slices"
	"strings"
	"testing"
	"time"
)

// comparedAgent is one of the two agents.
type comparedAgent struct {
	t      *testing.T
	name   string
	client *http.Client
	url    string
}

func (a comparedAgent) must(err error) {
	if a.t.Helper(); err != nil {
		a.t.Fatal(err)
	}
}

// reply is a status and a body.
type reply struct {
	status int
	body   jsonObject
}

// send makes a request. replacements are pairs of a placeholder and its value.
func (a comparedAgent) send(c call, replacements ...string) (r reply) {
	own := strings.NewReplacer(replacements...)
	body, err := json.Marshal(c.body)
	a.must(err)
	request, err := http.NewRequestWithContext(a.t.Context(), c.method, a.url+"/v1/"+own.Replace(c.path), strings.NewReader(own.Replace(string(body))))
	a.must(err)
	for name, value := range c.header {
		request.Header.Set(name, own.Replace(value))
	}
	response, err := a.client.Do(request)
	a.must(err)
	defer response.Body.Close()
	body, err = io.ReadAll(response.Body)
	a.must(err)
	if r.status = response.StatusCode; len(body) > 0 {
		a.must(json.Unmarshal(body, &r.body))
	}
	return r
}

// result returns the data of the answer, or of its first item.
func (r reply) result() jsonObject {
	data, _ := r.body["data"].(jsonObject)
	if items, ok := data["batch_results"].([]any); ok {
		return items[0].(jsonObject)
	}
	return data
}

func (r reply) refused() bool { return r.status >= 400 || r.result()["error"] != nil }

// changeTo says how a later answer differs, or returns "". Added fields, warnings and the wording of errors do not count.
func (r reply) changeTo(later reply) string {
	switch {
	case r.refused() && !later.refused():
		return "now answered"
	case !r.refused() && later.refused():
		return "now refused"
	case r.status != later.status:
		return fmt.Sprintf("status %d is now %d", r.status, later.status)
	}
	before, after, changed := map[string]string{}, map[string]string{}, map[string]bool{}
	flatten(before, "", r.body)
	flatten(after, "", later.body)
	for name, value := range before {
		if after[name] != value {
			changed[path.Base(name)] = true
		}
	}
	switch {
	case len(changed) == 0:
		return ""
	case r.refused():
		return "refused in another form"
	}
	return "other " + strings.Join(slices.Sorted(maps.Keys(changed)), ", ")
}

// flatten adds each value of an answer under its path. Of a value that is random, a time or only wording, it keeps the form.
func flatten(into map[string]string, at string, value any) {
	name := path.Base(at)
	if name == "warnings" {
		return
	}
	switch v := value.(type) {
	case jsonObject:
		for field, member := range v {
			flatten(into, at+"/"+field, member)
		}
		return
	case []any:
		for i, member := range v {
			flatten(into, fmt.Sprintf("%s/%d/%s", at, i, name), member)
		}
		value = len(v)
	case float64:
		if v > 1e9 {
			value = "a time"
		} else if v > 1000 { // lifetimes count down
			value = (time.Duration(v) * time.Second).Round(10 * time.Minute)
		}
	case string:
		if _, err := time.Parse(time.RFC3339, v); err == nil || slices.Contains([]string{"error", "errors", "csr"}, name) {
			value = v != ""
		} else if slices.Contains([]string{"random_bytes", "client_token", "id", "accessor", "uuid"}, name) {
			value = len(v)
		}
	}
	into[at] = fmt.Sprintf("%#v", value)
}

// open replaces a ciphertext or signature, which is random, with what this agent makes of it under the fields of its request.
func (a comparedAgent) open(c call, r reply) {
	sent := c.body
	if items, _ := c.body["batch_input"].([]any); len(items) > 0 {
		sent = merged(sent, items[0].(jsonObject))
	}
	for name, operation := range map[string]string{"ciphertext": "decrypt", "signature": "verify"} {
		text, _ := r.result()[name].(string)
		if text == "" {
			continue
		}
		body := jsonObject{name: text, "input": "", "signature_algorithm": "pss"}
		for _, field := range []string{"input", "associated_data", "algorithm", "hash_algorithm", "prehashed", "signature_algorithm", "marshaling_algorithm"} {
			if sent[field] != nil {
				body[field] = sent[field]
			}
		}
		opened := a.send(call{method: opWrite, path: "shared/" + operation + "/" + c.keyType, body: body}).result()
		if dataKey, ok := r.result()["plaintext"].(string); ok {
			opened, r.result()["plaintext"] = jsonObject{"same": opened["plaintext"] == dataKey}, len(dataKey)
		}
		r.result()[name] = fmt.Sprint(text[:strings.LastIndex(text, ":")], opened)
	}
}
