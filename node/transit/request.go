package transit

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"mime"
	"net/http"
	"net/url"
	"slices"
	"strings"
)

// request holds a parsed HTTP request and the state that accumulates while it is handled.
type request struct {
	http      *http.Request
	server    *server
	method    string   // the normalised method, such as opWrite for both PUT and POST
	segments  []string // the segments of the path below /v1/
	pattern   string   // the path pattern of the matching endpoint
	matched   []string // the segments that matched pattern
	mount     string   // the prefix of key names, without a trailing slash
	keyName   string   // the key's full name, including the mount; empty if the path names no key
	fields    fields
	caller    caller
	keyLookup keyLookup
	versions  map[uint32]versionOrError // memoises fetchVersion
	warnings  []string
}

func newRequest(r *http.Request) *request {
	q := &request{http: r, method: methodOf(r), caller: caller{presented: presentedToken(r)}}
	if path, ok := strings.CutPrefix(r.URL.Path, "/v1/"); ok {
		q.segments = splitPath(path)
	}
	if namespace := splitPath(r.Header.Get("X-Vault-Namespace")); len(namespace) > 0 {
		q.caller.namespace = strings.Join(namespace, "/") + "/"
	}
	return q
}

// path returns the path below /v1/, without redundant slashes.
func (q *request) path() string { return strings.Join(q.segments, "/") }

// warn adds a warning to the response, unless it is a duplicate.
func (q *request) warn(format string, args ...any) {
	if text := fmt.Sprintf(format, args...); !slices.Contains(q.warnings, text) {
		q.warnings = append(q.warnings, text)
	}
}

// headers declares the Vault-specific request headers, under their canonical net/http names. A rejected header requests
// an unsupported feature, and fails the request with the stated reason.
var headers = fieldTable{
	"X-Vault-Token":     supported(asText),
	"X-Vault-Request":   supported(asText),
	"X-Vault-Namespace": supported(asText),

	"X-Vault-Wrap-Ttl": rejected(asDuration,
		"this server has no response wrapping (X-Vault-Wrap-TTL)"),
	"X-Vault-Mfa": rejected(asText,
		"this server does not check a second factor; set an approval rule on the key instead"),
	"X-Vault-Inline-Auth-Path": rejected(asText,
		"the request would run with the permissions of its token or socket, not those of the inline login; "+
			"log in with a separate request"),

	"X-Vault-Wrap-Format":           noEffect(asText), // nothing is wrapped
	"X-Vault-Policy-Override":       noEffect(asText), // there are no policies that may be overridden
	"X-Vault-No-Request-Forwarding": noEffect(asText), // the handler is never a Vault standby server
	"X-Vault-Forward":               noEffect(asText),
	"X-Vault-Inconsistent":          noEffect(asText), // only a node's Host reads it
}

// readFields validates the headers and decodes the request's fields (its parameters) into q.fields. table declares
// the fields that the endpoint knows.
//
// As in Vault, a write has its fields in the body, and other methods have them in the query. A field that is sent in
// the other place is ignored with a warning, or refused if it requests an unsupported feature.
func (q *request) readFields(w http.ResponseWriter, r *http.Request, table fieldTable) error {
	if err := q.readHeaders(r.Header); err != nil {
		return err
	}
	body, err := q.readBody(w, r)
	if err != nil {
		return err
	}
	query, err := q.readQuery(r.URL.RawQuery)
	if err != nil {
		return err
	}

	values, misplaced, source := query, body, "query"
	if q.method == opWrite {
		values, misplaced, source = body, query, "body"
	}
	if len(misplaced) > 0 {
		// A refusalReason marks a field for an unsupported feature. Decode only those fields, to obtain the refusal.
		// atTopLevel means that they belong to the request itself, and not to an item of a batch.
		unsupported := maps.Clone(misplaced)
		maps.DeleteFunc(unsupported, func(name string, _ any) bool { return table[name].refusalReason == "" })
		if _, _, err := q.decode(table, unsupported, atTopLevel); err != nil {
			return err
		}
		q.warn("Endpoint ignored these parameters, because it reads only those in the %s: %.80s",
			source, slices.Sorted(maps.Keys(misplaced)))
	}

	var unknown []string
	q.fields, unknown, err = q.decode(table, values, atTopLevel)
	if len(unknown) > 0 {
		q.warn("%s", unknownFieldsWarning(unknown))
	}
	// someIgnored lets the operation fail, instead of using a default, if its input may be among the ignored fields.
	q.fields.someIgnored = q.fields.someIgnored || len(misplaced) > 0
	return err
}

// queryFields declares the query parameters that select the kind of operation.
var queryFields = fieldTable{
	"list": supported(asFlag).lenient(anywhere), // an invalid value only causes a warning
	"scan": rejected(asFlag, "the keys of a mount are not nested; use list"),
	"help": rejected(asText, "this server has no path help; see docs/integration/agent-vault.md"),
}

// readQuery validates the parameters that are declared in queryFields, and returns the remaining ones.
func (q *request) readQuery(text string) (map[string]any, error) {
	if text == "" {
		return nil, nil
	}
	query, _ := parseForm(text) // a malformed parameter is refused by name when it is decoded
	_, _, err := q.decode(queryFields, query, atTopLevel)
	maps.DeleteFunc(query, func(name string, _ any) bool { return queryFields[name].decoder != nil })
	return query, err
}

// readHeaders refuses X-Vault- headers that request an unsupported feature, and warns about unknown ones.
func (q *request) readHeaders(all http.Header) error {
	var names []string // the headers that are unknown or may be refused
	for name := range all {
		if spec, known := headers[name]; strings.HasPrefix(name, "X-Vault-") && (!known || spec.refusalReason != "") {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	for _, name := range names {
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

// readBody returns the undecoded fields of the body, which may be empty. The body is parsed as a form if it has a
// form's Content-Type, contains "=" and does not start like JSON. Otherwise it is parsed as JSON.
func (q *request) readBody(w http.ResponseWriter, r *http.Request) (map[string]any, error) {
	limit, advice := int64(MaxBody), "generate a key with the datakey endpoint, and use it to encrypt the data locally"
	if operationName, _, _ := strings.Cut(q.pattern, "/"); operationName == "sign" || operationName == "verify" {
		advice = "with an RSA or ECDSA key, hash the data locally, and send the digest with prehashed=true"
	}
	if q.caller.anonymous {
		limit, advice = MaxOpenBody, "that is the limit for requests without a token"
	}
	body := buffers.Get().(*bytes.Buffer)
	defer releaseBuffer(body)
	_, err := body.ReadFrom(http.MaxBytesReader(w, r.Body, limit))
	if _, tooLong := errors.AsType[*http.MaxBytesError](err); tooLong {
		return nil, refuse(http.StatusRequestEntityTooLarge, "the request is longer than %d bytes: %s", limit, advice)
	}
	if err != nil {
		return nil, invalid("the request body could not be read completely: send the request again")
	}

	content := bytes.TrimSpace(body.Bytes())
	if len(content) == 0 {
		return nil, nil
	}
	// This handler runs in a local agent or in a cluster node. Only a node, which many clients share, has a host.
	atNode := q.server.host != nil
	if atNode && len(content) > maxValues && countSeparators(content) > maxValues {
		return nil, refuse(http.StatusRequestEntityTooLarge, "the request has more than %d values: "+
			"split it into several requests", maxValues)
	}
	if content[0] != '{' && content[0] != '[' && bytes.ContainsRune(content, '=') {
		media, _, _ := mime.ParseMediaType(r.Header.Get("Content-Type"))
		if media == "application/x-www-form-urlencoded" {
			return parseForm(string(content))
		}
	}
	object, ok := decodeJSON(content)
	if !ok {
		return nil, invalid("error parsing JSON: the request body must be a JSON object")
	}
	return object, nil
}

// maxValues limits the number of values in a request body at a node, because a decoded value occupies many times more
// memory than its text.
const maxValues = 32 * maxBatch

// countSeparators estimates the number of values in JSON or in a form, by counting the characters that introduce an
// element. None of them occurs in base64.
func countSeparators(content []byte) (n int) {
	for _, c := range []byte(",[{&;") {
		n += bytes.Count(content, []byte{c})
	}
	return n
}

// malformed replaces the value of an incorrectly escaped parameter. No [valueDecoder] accepts it.
type malformed struct{}

// parseForm parses a query or a form. The values of a repeated name become a list. If a parameter is malformed,
// parseForm returns the parameters together with an error.
func parseForm(text string) (map[string]any, error) {
	values, err := url.ParseQuery(text)
	params := map[string]any{}
	for name, texts := range values {
		list := make([]any, len(texts))
		for i, text := range texts {
			list[i] = text
		}
		params[name] = list
		if len(list) == 1 {
			params[name] = list[0]
		}
	}
	if err == nil {
		return params, nil
	}

	// url.ParseQuery has skipped the malformed parameters. Add their names, so that they are not silently ignored.
	for pair := range strings.FieldsFuncSeq(text, func(r rune) bool { return r == '&' || r == ';' }) {
		if name, _, _ := strings.Cut(pair, "="); !values.Has(name) {
			params[name] = malformed{}
		}
	}
	return params, invalid(
		"error parsing the query or form: expected NAME=VALUE&..., with each %% followed by two hexadecimal digits")
}
