package api

import "slices"

// Who is the role of a caller. A client with the role [User] is further restricted to certain actions ([Verb]), and to
// the keys whose names start with one of its prefixes.
type Who string

const (
	Anyone   Who = "anyone"   // any caller, even without a client certificate
	Operator Who = "operator" // a member of the operator set, who may also do whatever a user may
	User     Who = "user"     // a client that uses keys, within its prefixes and verbs
	Auditor  Who = "auditor"  // a client with read-only access
	Approver Who = "approver" // a client that approves operations on the keys whose rules list it
	Fetcher  Who = "fetcher"  // a client that only fetches backups
	Socket   Who = "socket"   // a caller on the node's Unix socket
)

// Verb is an action that a user can be permitted to perform on the keys that match its prefixes.
type Verb string

const (
	VerbCreate  Verb = "create"
	VerbSign    Verb = "sign"
	VerbVerify  Verb = "verify"
	VerbEncrypt Verb = "encrypt"
	VerbDecrypt Verb = "decrypt"
	VerbDerive  Verb = "derive"
	VerbMAC     Verb = "mac"
	VerbRotate  Verb = "rotate"
	VerbManage  Verb = "manage" // enable, disable, delete and undelete keys, and set labels and certificates
	VerbList    Verb = "list"   // list and show keys, and read public keys
	VerbRandom  Verb = "random"
)

// Verbs lists all verbs.
func Verbs() []Verb {
	return []Verb{VerbCreate, VerbSign, VerbVerify, VerbEncrypt, VerbDecrypt, VerbDerive, VerbMAC,
		VerbRotate, VerbManage, VerbList, VerbRandom}
}

// Route describes one endpoint of the API.
type Route struct {
	// Name identifies the route in code, and in the OpenAPI document as operationId.
	Name string
	// Method and Path are matched exactly; no path has a variable part.
	Method, Path string
	// Who lists the roles that may use the route. Any other caller receives [CodeForbidden], or
	// [CodeUnauthenticated] if it has no identity.
	Who []Who
	// Verb is the permission that a user must have for the key.
	Verb Verb
	// Query is the zero value of the struct whose `query` tags define the URL parameters, or nil.
	Query any
	// Request is the zero value of the struct for the JSON request body, or nil.
	Request any
	// Secrets names, in order, the secrets in a request body of type [TypeSecrets].
	Secrets []string
	// Response is the zero value of the struct for the JSON response, or nil if no struct describes the response.
	Response any
	// Changes marks a request that modifies the replicated state or a device, and must carry a request ID in
	// [HeaderRequest].
	Changes bool
	// Doing is a short progress message, such as "adding the client". It is empty for the health, metrics and
	// OpenAPI routes, which are not used interactively.
	Doing string
	// Doc summarises the route for the OpenAPI document and the reference page.
	Doc string
}

// Pattern returns the route's pattern in the syntax of net/http, such as "POST /v1/key/sign".
func (r Route) Pattern() string { return r.Method + " " + r.Path }

// May reports whether callers with the given role may use the route. It does not check verbs or prefixes.
func (r Route) May(who Who) bool {
	return slices.Contains(r.Who, who) || slices.Contains(r.Who, Anyone)
}

// MaxBodySize returns the maximum size of the route's JSON request body in bytes.
func (r Route) MaxBodySize() int {
	if r.Name == KeySigned {
		return MaxSignedBody
	}
	return MaxBody
}
