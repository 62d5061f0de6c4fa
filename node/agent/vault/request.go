package vault

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"mime"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"

	"github.com/keycustodian/keycustodian/node/api"
)

// request is a request with its path split into parts, and its fields decoded.
type request struct {
	mount  string            // the beginning of key names, without its last slash
	key    string            // the key's whole name, with the mount; empty where the path has none
	part   map[string]string // the path's variable segments, by their names in the tables of endpoints
	fields fields
	path   string // below /v1/
	caller caller
	lookUp func() (api.Key, error) // returns the key, and asks the custodian at most once

	mu       sync.Mutex // the items of a batch warn at the same time
	warnings []string
}

// warn adds a warning to the answer, once.
func (q *request) warn(format string, args ...any) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if text := fmt.Sprintf(format, args...); !slices.Contains(q.warnings, text) {
		q.warnings = append(q.warnings, text)
	}
}

// headers has Vault's own headers, in the spelling of net/http.
var headers = table{
	"X-Vault-Token":     reading(asText),
	"X-Vault-Request":   reading(asText),
	"X-Vault-Namespace": reading(asText),

	"X-Vault-Wrap-Ttl":         refusing(asDuration, "the agent has no response wrapping (X-Vault-Wrap-TTL), so the answer would not be wrapped"),
	"X-Vault-Mfa":              refusing(asText, "the agent checks no second factor; give the key a rule that demands approvals"),
	"X-Vault-Inline-Auth-Path": refusing(asText, "the request would have the rights of the agent, and not those of that login"),

	"X-Vault-Wrap-Format":           needless(asText), // nothing is wrapped
	"X-Vault-Policy-Override":       needless(asText), // there are no policies that may be overridden
	"X-Vault-No-Request-Forwarding": needless(asText), // the agent is no standby of another
	"X-Vault-Forward":               needless(asText),
	"X-Vault-Inconsistent":          needless(asText),
}

// read decodes the headers and the fields of a request. As in Vault, the fields of a write are in
// its body, and those of the other methods in the query. Those in the other place are named in a
// warning, or refused if they ask for something that is not supported.
func (q *request) read(w http.ResponseWriter, r *http.Request, t table) error {
	if err := q.readHeaders(r.Header); err != nil {
		return err
	}
	body, err := readBody(w, r)
	if err != nil {
		return err
	}
	query, _ := readForm(r.URL.RawQuery) // a malformed parameter is refused by its name, if it is needed
	if _, _, err := q.decode(ofQuery, query, false); err != nil {
		return err
	}
	maps.DeleteFunc(query, func(name string, _ any) bool { return ofQuery[name].kind != nil })
	own, stray, where := query, body, "query"
	if methodOf(r) == writes {
		own, stray, where = body, query, "body"
	}
	options := maps.Clone(stray)
	maps.DeleteFunc(options, func(name string, _ any) bool { return t[name].why == "" })
	if _, _, err := q.decode(t, options, false); err != nil {
		return err
	}
	if len(stray) > 0 {
		q.warn("Endpoint ignored these parameters, because it reads only those in the %s: %.80s", where, slices.Sorted(maps.Keys(stray)))
	}
	var unknown []string
	if q.fields, unknown, err = q.decode(t, own, false); len(unknown) > 0 {
		q.warn("%s", unrecognized(unknown))
	}
	q.fields.incomplete = q.fields.incomplete || len(stray) > 0
	return err
}

// ofQuery has the parameters of a query that choose the kind of operation.
var ofQuery = table{
	"list": reading(asFlag).lenient(anywhere),
	"scan": refusing(asFlag, "the keys of a mount are not nested; use list"),
	"help": refusing(asText, "the agent has no help for paths; see docs/agent-vault.md"),
}

func (q *request) readHeaders(all http.Header) error {
	for _, name := range slices.Sorted(maps.Keys(all)) {
		if !strings.HasPrefix(name, "X-Vault-") {
			continue
		}
		for _, value := range all[name] {
			_, unknown, err := headers.decode(map[string]any{name: value})
			if err != nil {
				return err
			}
			if len(unknown) > 0 {
				q.warn("Endpoint ignored this unrecognized header: %.80s", name)
			}
		}
	}
	return nil
}

// readBody reads a body as JSON, whatever its Content-Type. Only one that has the type of a form
// and does not begin like JSON is a form. An empty body has no fields.
func readBody(w http.ResponseWriter, r *http.Request) (map[string]any, error) {
	content, err := io.ReadAll(http.MaxBytesReader(w, r.Body, MaxBody))
	var long *http.MaxBytesError
	if errors.As(err, &long) {
		return nil, refuse(http.StatusRequestEntityTooLarge, "the request is longer than %d bytes: make a key with datakey, and encrypt with that", MaxBody)
	}
	if err != nil {
		return nil, invalid("the request's body ended early")
	}
	if content = bytes.TrimSpace(content); len(content) == 0 {
		return nil, nil
	}
	media, _, _ := mime.ParseMediaType(r.Header.Get("Content-Type"))
	if media == "application/x-www-form-urlencoded" && content[0] != '{' && content[0] != '[' && bytes.ContainsRune(content, '=') {
		return readForm(string(content))
	}
	var found map[string]any // stays empty for null, which Vault's own client sends
	decoder := json.NewDecoder(bytes.NewReader(content))
	decoder.UseNumber()
	if decoder.Decode(&found) != nil || decoder.InputOffset() != int64(len(content)) { // its error may quote a secret
		return nil, invalid("error parsing JSON: the body is no JSON object")
	}
	return found, nil
}

// malformed is the value of a parameter that is not correctly escaped. No kind takes it.
type malformed struct{}

// readForm reads a query or a form. A name that is repeated has a list as its value. If a parameter is malformed,
// readForm returns an error, and all parameters too.
func readForm(text string) (map[string]any, error) {
	values, err := url.ParseQuery(text)
	found := map[string]any{}
	for name, texts := range values {
		list := make([]any, len(texts))
		for i, text := range texts {
			list[i] = text
		}
		if found[name] = list; len(list) == 1 {
			found[name] = list[0]
		}
	}
	if err == nil {
		return found, nil
	}
	for pair := range strings.FieldsFuncSeq(text, func(r rune) bool { return r == '&' || r == ';' }) {
		if name, _, _ := strings.Cut(pair, "="); !values.Has(name) {
			found[name] = malformed{}
		}
	}
	return found, invalid("error parsing the query or form: want NAME=VALUE&..., with %% only before two hexadecimal digits")
}
