package vault

import (
	"net/http"
	"regexp"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/node/agent"
)

// HTTP methods that mean the same to Vault have one name here.
const (
	reads   = "GET"
	lists   = "LIST"
	writes  = "PUT"
	deletes = "DELETE"
)

func methodOf(r *http.Request) string {
	switch r.Method {
	case http.MethodPost:
		return writes
	case http.MethodGet, http.MethodHead:
		if list, _ := asFlag(r.URL.Query().Get("list")); list == true {
			return lists
		}
		return reads
	}
	return r.Method
}

// endpoint is a path with the operation that answers it. Segments in braces are variable: see
// variables.
type endpoint struct {
	method, path string
	do           operation
	fields       table
}

// variables says which texts each variable segment may have. A mount may have the same name
// as an operation, so a path is taken for an operation only if all its segments match.
var variables = map[string]*regexp.Regexp{
	"{key}":     regexp.MustCompile(`.`),
	"{any}":     regexp.MustCompile(`.`),
	"{kind}":    regexp.MustCompile(`^(plaintext|wrapped)$`),
	"{hash}":    regexp.MustCompile(`^(none|sha1|sha[23]-\d{3})$`),
	"{bytes}":   regexp.MustCompile(`^\d{1,9}$`),
	"{export}":  regexp.MustCompile(`^[a-z]+-(key|chain)$`),
	"{type}":    regexp.MustCompile(`^(public-key|certificate-chain)$`),
	"{version}": regexp.MustCompile(`^(latest|v?\d{1,9})$`),
	"{source}":  regexp.MustCompile(`^(platform|seal|all)$`),
}

// route finds the endpoint that answers a request.
func route(r *http.Request) (*request, *endpoint, error) {
	segments, ok := strings.CutPrefix(r.URL.Path, "/v1/")
	if !ok {
		return nil, nil, refuse(http.StatusNotFound, "all paths begin with /v1/")
	}
	path := split(segments)
	q := &request{path: pathOf(r)}
	if len(path) > 0 && (path[0] == "sys" || path[0] == "auth") {
		e, err := q.find(ofAgent, methodOf(r), joinRest(path))
		if err == errNoPath {
			err = refuse(http.StatusNotFound, "no handler for %.80q: of auth and sys the agent has only tokens, mounts, tools and its health", q.path)
		}
		return q, e, err
	}
	path = append(split(r.Header.Get("X-Vault-Namespace")), path...) // to Vault, a namespace means the same in the header and in the path
	var nearest error = errNoPath
	for _, endpoints := range [][]endpoint{ofMount, unsupported} {
		for i := 1; i < len(path); i++ {
			q.mount = strings.Join(path[:i], "/")
			e, err := q.find(endpoints, methodOf(r), path[i:])
			if e != nil {
				return q, e, err
			}
			if nearest == errNoPath {
				nearest = err
			}
		}
	}
	return nil, nil, nearest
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

// find returns the endpoint of a path. If there is none, the error says what came nearest.
func (q *request) find(endpoints []endpoint, method string, path []string) (*endpoint, error) {
	var nearest error = errNoPath
	for i, e := range endpoints {
		switch fits, wrong := q.fits(strings.Split(e.path, "/"), path); {
		case !fits:
		case e.method != method:
			if wrong == "" {
				nearest = errNoMethod
			}
		case wrong != "":
			nearest = invalid("invalid %s in the path: %.40q", strings.Trim(wrong, "{}"), q.part[wrong])
		case q.key != "" && !agent.IsKeyName(q.key):
			return &endpoints[i], invalid("key name %.140q: the cluster's names have 128 characters at most of a-z 0-9 . _ - and no capital letters", q.key)
		default:
			return &endpoints[i], nil
		}
	}
	return nil, nearest
}

// fits reports whether a path has the fixed segments of one of the table, and records the variable
// ones. wrong is a variable that cannot have the text in its place.
func (q *request) fits(want, path []string) (fits bool, wrong string) {
	if len(want) != len(path) {
		return false, ""
	}
	for i, segment := range want {
		if variable := variables[segment]; variable == nil && segment != path[i] {
			return false, ""
		} else if variable != nil && !variable.MatchString(path[i]) {
			wrong = segment
		}
	}
	q.key, q.part = "", map[string]string{}
	if i := slices.Index(want, "{key}"); i >= 0 {
		q.key = q.mount + "/" + path[i]
	}
	for i, segment := range want {
		q.part[segment] = path[i]
	}
	return true, wrong
}
