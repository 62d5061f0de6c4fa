package vault

import (
	"net/http"
	"regexp"
	"strings"

	"github.com/keycustodian/keycustodian/node/agent/internal/keyname"
)

// HTTP methods that mean the same to Vault have one name here.
const (
	opRead   = "GET"
	opList   = "LIST"
	opWrite  = "PUT"
	opDelete = "DELETE"
)

func methodOf(r *http.Request) string {
	switch r.Method {
	case http.MethodPost:
		return opWrite
	case http.MethodGet, http.MethodHead:
		if list, _ := asFlag(r.URL.Query().Get("list")); list == true {
			return opList
		}
		return opRead
	}
	return r.Method
}

// endpoint is a path with the operation that answers it. Segments in braces are variable: see
// variables.
type endpoint struct {
	method, path string
	handler      operation
	fields       fieldTable
}

// segmentPatterns says which texts each variable segment may have. A mount may have the same name
// as an operation, so a path is taken for an operation only if all its segments match.
// {key} and {any} may have any text.
var segmentPatterns = map[string]*regexp.Regexp{
	"{kind}":    regexp.MustCompile(`^(plaintext|wrapped)$`),
	"{hash}":    regexp.MustCompile(`^(none|sha1|sha[23]-\d{3})$`),
	"{bytes}":   regexp.MustCompile(`^\d{1,9}$`),
	"{export}":  regexp.MustCompile(`^[a-z]+-(key|chain)$`),
	"{type}":    regexp.MustCompile(`^(public-key|certificate-chain)$`),
	"{version}": regexp.MustCompile(`^(latest|v?\d{1,9})$`),
	"{source}":  regexp.MustCompile(`^(platform|seal|all)$`),
}

// route finds the endpoint that answers a request. system has the paths that belong to no mount.
func (q *request) route(system []endpoint) (*endpoint, error) {
	if !strings.HasPrefix(q.http.URL.Path, "/v1/") {
		return nil, refuse(http.StatusNotFound, "all paths begin with /v1/")
	}
	path := q.segments
	if len(path) > 0 && (path[0] == "sys" || path[0] == "auth") {
		e, err := q.findEndpoint(system, joinMountPath(path))
		if err == errNoPath {
			err = refuse(http.StatusNotFound, "no handler for %.80q: auth and sys have only some paths "+
				"for tokens, logins, mounts, tools and health here", q.path())
		}
		return e, err
	}
	if q.caller.namespace != "" { // to Vault, a namespace means the same in the header and in the path
		path = append(splitPath(q.caller.namespace), path...)
	}
	var bestErr error = errNoPath
	for _, endpoints := range [][]endpoint{transitEndpoints, unsupportedEndpoints} {
		for i := 1; i < len(path); i++ {
			e, err := q.findEndpoint(endpoints, path[i:])
			if e != nil {
				return e, q.setMount(strings.Join(path[:i], "/"))
			}
			if bestErr == errNoPath {
				bestErr = err
			}
		}
	}
	return nil, bestErr
}

// splitPath splits a path into its segments. Some clients send two slashes where they mean one.
func splitPath(path string) []string {
	return strings.FieldsFunc(path, func(r rune) bool { return r == '/' })
}

var (
	errNoPath = refuse(http.StatusNotFound,
		"no handler for this path: use /v1/MOUNT/encrypt/NAME, or a path with decrypt, rewrap, datakey, sign, verify, keys or random")
	errNoMethod = refuse(http.StatusMethodNotAllowed, "unsupported operation")
)

// setMount records the mount of a request, and the whole name of its key.
func (q *request) setMount(mount string) error {
	q.mount = mount
	if name := q.pathValue("{key}"); name != "" {
		if q.key = mount + "/" + name; !keyname.Valid(q.key) {
			return invalid("key name %.140q: %s", q.key, keyname.Rule)
		}
	}
	return nil
}

// findEndpoint returns the endpoint of a path. If there is none, the error says what came nearest.
func (q *request) findEndpoint(endpoints []endpoint, path []string) (*endpoint, error) {
	var bestErr error = errNoPath
	for i, e := range endpoints {
		ok, invalidVar := matchPattern(e.path, path)
		if !ok {
			continue
		}
		switch q.pattern, q.matched = e.path, path; {
		case e.method == q.method && invalidVar == "":
			return &endpoints[i], nil
		case e.method == q.method:
			bestErr = invalid("invalid %s in the path: %.40q", strings.Trim(invalidVar, "{}"), q.pathValue(invalidVar))
		case invalidVar == "":
			bestErr = errNoMethod
		}
	}
	return nil, bestErr
}

// matchPattern reports whether a path has the fixed segments of a pattern, whose first segment is always fixed. wrong is a
// variable that cannot have the text in its place.
func matchPattern(pattern string, path []string) (ok bool, invalidVar string) {
	if len(path) == 0 || !strings.HasPrefix(pattern, path[0]) || strings.Count(pattern, "/") != len(path)-1 {
		return false, ""
	}
	for _, segment := range path {
		var want string
		if want, pattern, _ = strings.Cut(pattern, "/"); want[0] != '{' && want != segment {
			return false, ""
		}
		if texts := segmentPatterns[want]; texts != nil && !texts.MatchString(segment) {
			invalidVar = want
		}
	}
	return true, invalidVar
}

// pathValue returns the text of a variable segment, such as {hash}. It is empty if the path has none of that name.
func (q *request) pathValue(name string) string {
	before, _, found := strings.Cut(q.pattern, name)
	if !found {
		return ""
	}
	return q.matched[strings.Count(before, "/")]
}
