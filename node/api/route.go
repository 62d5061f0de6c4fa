package api

import "slices"

// Who is a kind of caller.
type Who string

const (
	Anyone   Who = "anyone"   // needs no client certificate
	Operator Who = "operator" // a key of the operator set; may do what a user may
	User     Who = "user"     // a client with prefixes and verbs
	Auditor  Who = "auditor"  // a client that reads
	Approver Who = "approver" // a client that approves for the keys whose rules name it
	Fetcher  Who = "fetcher"  // a client that only fetches backups
	Socket   Who = "socket"   // the node's own unix socket
)

// Verb is what a user may do with keys under its prefixes.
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
	VerbManage  Verb = "manage" // enable, disable, delete, undelete, labels, certificates
	VerbList    Verb = "list"   // list, show, public
	VerbRandom  Verb = "random"
)

// Verbs lists all verbs.
func Verbs() []Verb {
	return []Verb{VerbCreate, VerbSign, VerbVerify, VerbEncrypt, VerbDecrypt, VerbDerive, VerbMAC,
		VerbRotate, VerbManage, VerbList, VerbRandom}
}

// Route is one request that the API answers.
type Route struct {
	// Name identifies the route in code, and in the OpenAPI document as operationId.
	Name string
	// Method and Path are matched exactly; no path has a variable part.
	Method, Path string
	// Who lists the callers that may use the route. Any other caller gets [CodeForbidden],
	// one without an identity [CodeUnauthenticated].
	Who []Who
	// Verb is the right that a user needs for the key.
	Verb Verb
	// Query is a zero struct with `query` tags, or nil.
	Query any
	// Request is a zero struct for the JSON body, or nil.
	Request any
	// Secrets names the secrets of a body of [TypeSecrets], in their order.
	Secrets []string
	// Response is a zero struct for the JSON answer; nil where no struct describes the
	// answer.
	Response any
	// Changes is set where the request alters replicated state or a device. Such a request
	// carries a request ID.
	Changes bool
	// Doing says in a few words what a caller waits for, such as "adding the client". It is empty
	// for health, metrics and the OpenAPI document, which people do not wait for.
	Doing string
	// Doc says in a sentence or two what the route does.
	Doc string
}

// Pattern is the route in the form of net/http: "POST /v1/key/sign".
func (r Route) Pattern() string { return r.Method + " " + r.Path }

// May reports whether this kind of caller may use the route at all.
func (r Route) May(who Who) bool {
	return slices.Contains(r.Who, who) || slices.Contains(r.Who, Anyone)
}
