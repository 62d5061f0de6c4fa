package transit

import (
	"net/http"
	"regexp"
	"strings"

	"github.com/keycustodian/keycustodian/node/custodian"
)

// These constants name Vault's kinds of operation. Several HTTP methods can map to the same one.
const (
	opRead   = "GET"
	opList   = "LIST"
	opWrite  = "PUT"
	opDelete = "DELETE"
)

// methodOf returns the normalised method of r. POST is a write, and GET and HEAD are reads, or lists with ?list=true.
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

// endpoint associates a method and a path pattern with a handler and its request fields. Path segments in braces are
// variables: see [segmentPatterns].
type endpoint struct {
	method, path string
	handler      operation
	fields       fieldTable
}

// segmentPatterns restricts the values of path variables. {key} and {any} are unrestricted.
//
// The restrictions help to find where the mount (see [request.route]) ends, because a mount may contain a segment such
// as "sign". That segment starts an endpoint only if all the segments after it are valid for the endpoint.
var segmentPatterns = map[string]*regexp.Regexp{
	"{kind}":    regexp.MustCompile(`^(plaintext|wrapped)$`),
	"{hash}":    regexp.MustCompile(`^(none|sha1|sha[23]-\d{3})$`),
	"{bytes}":   regexp.MustCompile(`^\d{1,9}$`),
	"{export}":  regexp.MustCompile(`^[a-z]+-(key|chain)$`),
	"{type}":    regexp.MustCompile(`^(public-key|certificate-chain)$`),
	"{version}": regexp.MustCompile(`^(latest|v?\d{1,9})$`),
	"{source}":  regexp.MustCompile(`^(platform|seal|all)$`),
}

// route returns the endpoint for the request, and sets q.mount and q.keyName if the path has them.
//
// A Transit path consists of a mount, which is the prefix of key names, and an endpoint's pattern. For example,
// /v1/team/db/encrypt/tables has the mount team/db, matches encrypt/{key} and names the key team/db/tables. system
// lists the endpoints below sys/ and auth/, which belong to no mount.
func (q *request) route(system []endpoint) (*endpoint, error) {
	if !strings.HasPrefix(q.http.URL.Path, "/v1/") {
		return nil, refuse(http.StatusNotFound, "the path must begin with /v1/")
	}
	path := q.segments
	if len(path) > 0 && (path[0] == "sys" || path[0] == "auth") {
		e, err := q.findEndpoint(system, joinMountPath(path))
		if err == errNoPath {
			err = refuse(http.StatusNotFound, "no handler for %.80q: under auth/ and sys/, "+
				"this server supports only some paths for tokens, logins, mounts, tools and health", q.path())
		}
		return e, err
	}
	if q.caller.namespace != "" { // in Vault, the namespace header is equivalent to a path prefix
		path = append(splitPath(q.caller.namespace), path...)
	}

	// A mount path may contain slashes, so try each possible length, starting with the shortest. unsupportedEndpoints,
	// which refuse every request, come last so that they do not shadow a mount with a segment such as "backup".
	var bestErr error = errNoPath // replaced by the first more specific error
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
	return nil, q.withKVNote(bestErr)
}

// splitPath returns the non-empty segments of a path. Some clients send doubled slashes.
func splitPath(path string) []string {
	return strings.FieldsFunc(path, func(r rune) bool { return r == '/' })
}

var (
	errNoPath = refuse(http.StatusNotFound,
		"no handler for this path: use /v1/MOUNT/encrypt/NAME, or a path with decrypt, rewrap, datakey, sign, "+
			"verify, keys or random; %s", onlyTransit)
	errNoMethod = refuse(http.StatusMethodNotAllowed, "unsupported operation")
)

// setMount records the request's mount and the full name of its key. It returns an error if that name is invalid.
func (q *request) setMount(mount string) error {
	q.mount = mount
	if name := q.pathValue("{key}"); name != "" {
		q.keyName = mount + "/" + name
		if !custodian.IsKeyName(q.keyName) {
			return invalid("invalid key name %.140q: %s", q.keyName, keyNameRule)
		}
	}
	return nil
}

// findEndpoint returns the first endpoint that matches the request's method and path. It stores the endpoint's pattern
// in q.pattern and path in q.matched, from which [request.pathValue] reads the variables.
//
// If none matches, the error describes a near miss where possible: a wrong method or an invalid variable.
func (q *request) findEndpoint(endpoints []endpoint, path []string) (*endpoint, error) {
	var bestErr error = errNoPath
	for i, e := range endpoints {
		ok, invalidVar := matchPattern(e.path, path)
		if !ok {
			continue
		}
		q.pattern, q.matched = e.path, path // also for a near miss, because pathValue reads them below
		switch {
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

// matchPattern reports whether path has the length and the literal segments of pattern, which must start with a literal
// segment. invalidVar names the last variable whose value violates [segmentPatterns], if any.
func matchPattern(pattern string, path []string) (ok bool, invalidVar string) {
	if len(path) == 0 || !strings.HasPrefix(pattern, path[0]) || strings.Count(pattern, "/") != len(path)-1 {
		return false, ""
	}
	for _, segment := range path {
		var want string
		want, pattern, _ = strings.Cut(pattern, "/")
		isVariable := want[0] == '{'
		if !isVariable && want != segment {
			return false, ""
		}
		if allowed := segmentPatterns[want]; allowed != nil && !allowed.MatchString(segment) {
			invalidVar = want
		}
	}
	return true, invalidVar
}

// pathValue returns the value of a path variable such as "{hash}", or "" if the matched pattern has no such variable.
func (q *request) pathValue(name string) string {
	before, _, found := strings.Cut(q.pattern, name)
	if !found {
		return ""
	}
	return q.matched[strings.Count(before, "/")]
}
