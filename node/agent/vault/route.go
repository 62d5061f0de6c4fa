package vault

import (
	"net/http"
	"regexp"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/node/agent"
)

// request is a request with its path split into parts.
type request struct {
	mount  string            // the beginning of key names, without its last slash
	key    string            // the key's whole name, with the mount; empty where the path has none
	part   map[string]string // the path's variable segments, by their names in the tables below
	fields fields
	token  string
}

// HTTP methods that mean the same to Vault have one name here.
const (
	reads   = "GET"
	lists   = "LIST"
	writes  = "PUT"
	deletes = "DELETE"
)

func methodOf(r *http.Request) string {
	switch {
	case r.Method == http.MethodPost:
		return writes
	case r.Method == http.MethodHead:
		return reads
	case r.Method == http.MethodGet && r.URL.Query().Get("list") == "true":
		return lists
	}
	return r.Method
}

// endpoint is a path with the operation that answers it. Segments in braces are variable: see
// variables.
type endpoint struct {
	method, path string
	do           operation
}

// ofAgent has the paths below /v1/ that belong to no mount.
var ofAgent = []endpoint{
	{reads, "sys/health", health},
	{reads, "sys/seal-status", sealStatus},
	{reads, "auth/token/lookup-self", lookupSelf},
	{writes, "auth/token/renew-self", login},
	{writes, "auth/token/create", login},
	{writes, "auth/token/revoke-self", logout},
	{writes, "auth/{any}/login", login},
	{writes, "auth/{any}/login/{any}", login},
	{writes, "sys/mounts/{any}", never("secrets engines: nothing is mounted, as a mount is the beginning of a key's name")},
}

// ofMount has the paths below a mount.
var ofMount = []endpoint{
	{writes, "encrypt/{key}", encrypt},
	{writes, "decrypt/{key}", decrypt},
	{writes, "rewrap/{key}", rewrap},
	{writes, "datakey/{kind}/{key}", dataKey},
	{writes, "sign/{key}", sign},
	{writes, "sign/{key}/{hash}", sign},
	{writes, "verify/{key}", verify},
	{writes, "verify/{key}/{hash}", verify},
	{lists, "keys", listKeys},
	{reads, "keys/{key}", readKey},
	{writes, "keys/{key}", createKey},
	{deletes, "keys/{key}", deleteKey},
	{writes, "keys/{key}/rotate", rotateKey},
	{writes, "keys/{key}/config", configureKey},
	{writes, "random", random},
	{writes, "random/{bytes}", random},
	{writes, "random/{source}", random},
	{writes, "random/{source}/{bytes}", random},

	{writes, "hmac/{key}", never("HMAC: no device computes one; use sign and verify")},
	{writes, "hmac/{key}/{hash}", never("HMAC: no device computes one; use sign and verify")},
	{reads, "export/{any}/{key}", never("export: no key leaves the custodians in the clear")},
	{reads, "export/{any}/{key}/{bytes}", never("export: no key leaves the custodians in the clear")},
	{reads, "backup/{key}", never("backup: no key leaves the custodians in the clear; every key has an encrypted backup already")},
	{writes, "restore", never("restore: the custodians bring their keys back by themselves")},
	{writes, "restore/{key}", never("restore: the custodians bring their keys back by themselves")},
	{writes, "keys/{key}/import", never("import: an operator imports keys that are wrapped under the cluster's DKEK, with nodectl key import")},
	{writes, "keys/{key}/import_version", never("import: an operator imports keys that are wrapped under the cluster's DKEK, with nodectl key import")},
	{writes, "keys/{key}/trim", never("trim: old versions are deleted one by one, with nodectl key delete NAME@VERSION")},
	{reads, "wrapping_key", never("import: an operator imports keys that are wrapped under the cluster's DKEK, with nodectl key import")},
}

// variables says which texts each variable segment may have. A mount may have the same name
// as an operation, so a path is taken for an operation only if all its segments match.
var variables = map[string]*regexp.Regexp{
	"{key}":    regexp.MustCompile(`.`),
	"{any}":    regexp.MustCompile(`.`),
	"{kind}":   regexp.MustCompile(`^(plaintext|wrapped)$`),
	"{hash}":   regexp.MustCompile(`^(none|sha1|sha[23]-\d{3})$`),
	"{bytes}":  regexp.MustCompile(`^\d{1,9}$`),
	"{source}": regexp.MustCompile(`^(platform|seal|all)$`),
}

// route finds the operation that answers a request.
func route(r *http.Request) (*request, operation, error) {
	segments, ok := strings.CutPrefix(r.URL.Path, "/v1/")
	if !ok {
		return nil, nil, refuse(http.StatusNotFound, "all paths begin with /v1/")
	}
	path := split(segments)
	q := &request{part: map[string]string{}, token: r.Header.Get("X-Vault-Token")}
	if len(path) > 0 && (path[0] == "sys" || path[0] == "auth") {
		do, err := q.find(ofAgent, methodOf(r), path)
		return q, do, err
	}
	path = append(split(r.Header.Get("X-Vault-Namespace")), path...) // to Vault, a namespace means the same in the header and in the path
	for i := 1; i < len(path); i++ {
		q.mount = strings.Join(path[:i], "/")
		if do, err := q.find(ofMount, methodOf(r), path[i:]); do != nil || err != errNoPath {
			return q, do, err
		}
	}
	return nil, nil, errNoPath
}

// split splits a path into its segments. Some clients send two slashes where they mean one.
func split(path string) []string {
	return strings.FieldsFunc(path, func(r rune) bool { return r == '/' })
}

var (
	errNoPath = refuse(http.StatusNotFound,
		"no handler for this path: use /v1/MOUNT/encrypt/NAME, or a path with decrypt, rewrap, datakey, sign, verify, keys or random")
	errNoMethod = refuse(http.StatusMethodNotAllowed, "unsupported operation")
)

func (q *request) find(table []endpoint, method string, path []string) (operation, error) {
	err := errNoPath
	for _, e := range table {
		switch {
		case !q.fits(strings.Split(e.path, "/"), path):
		case e.method != method:
			err = errNoMethod
		case q.key != "" && !agent.IsKeyName(q.key):
			return nil, invalid("key name %.140q: the cluster's names have 128 characters at most of a-z 0-9 . _ - and no capital letters", q.key)
		default:
			return e.do, nil
		}
	}
	return nil, err
}

// fits reports whether a path matches one of the table, and records the variable segments.
func (q *request) fits(want, path []string) bool {
	if len(want) != len(path) {
		return false
	}
	for i, segment := range want {
		if variable := variables[segment]; variable == nil && segment != path[i] || variable != nil && !variable.MatchString(path[i]) {
			return false
		}
	}
	q.key = ""
	if i := slices.Index(want, "{key}"); i >= 0 {
		q.key = q.mount + "/" + path[i]
	}
	for i, segment := range want {
		q.part[segment] = path[i]
	}
	return true
}
