package transit

import (
	"cmp"
	"context"
	"errors"
	"math"
	"net/http"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// explain converts an error from the custodian, the handler's connection to the cluster, into a refusal: an error with
// Vault's wording and HTTP status. The status matters because clients retry after a 5xx. verb is the permission that
// the failed call required on key.
func (s *server) explain(ctx context.Context, err error, verb api.Verb, key string) error {
	r := *translate(err)
	// A 403 can also mean an unknown or expired caller, or missing approvals. Granting a verb would not help then.
	if apiErr, ok := errors.AsType[*api.Error](err); ok && apiErr.Code == api.CodeNotAllowed {
		r = *refusalOf(s.explainDenial(ctx, apiErr, verb, key))
	}
	r.fromCustodian = true
	return &r
}

// translate maps an error from a custodian or a [Host] to an HTTP status and a message.
func translate(err error) *refusal {
	var apiErr *api.Error
	if !errors.As(err, &apiErr) {
		return refuse(http.StatusServiceUnavailable, "the keycustodian cluster is not responding: %s",
			api.Plain(hints.Explain(err)))
	}
	switch apiErr.Code {
	case api.CodeNotAllowed, api.CodeForbidden, api.CodeUnauthenticated:
		return refuse(http.StatusForbidden, "permission denied: %s", messageWithHint(apiErr))
	case api.CodeUnapproved:
		r := refuse(http.StatusForbidden, "permission denied: %s", messageWithHint(apiErr))
		r.unapproved = true
		return r
	case api.CodeNotFound:
		r := refuse(http.StatusBadRequest, "encryption key not found: %s", messageWithHint(apiErr))
		r.notFound = true
		return r
	case api.CodeDecryption:
		return refuse(http.StatusBadRequest,
			"cipher: message authentication failed: the ciphertext was changed, "+
				"or belongs to another key, context or associated_data")
	case api.CodeTooLarge:
		return refuse(http.StatusRequestEntityTooLarge, "%s; use the datakey endpoint to generate a data key",
			messageWithHint(apiErr))
	case api.CodeSealed:
		return refuse(http.StatusServiceUnavailable, "Vault is sealed: %s", messageWithHint(apiErr))
	case api.CodeNoQuorum, api.CodeStale, api.CodeUnavailable, api.CodeNoDKEK:
		return refuse(http.StatusServiceUnavailable, "%s", messageWithHint(apiErr))
	case api.CodeLimited:
		r := refuse(http.StatusTooManyRequests, "%s", messageWithHint(apiErr))
		r.retryAfter = max(1, int(math.Ceil(apiErr.RetryAfterSeconds)))
		return r
	case api.CodeTimeout:
		return refuse(http.StatusGatewayTimeout, "%s", messageWithHint(apiErr))
	case api.CodeBadRequest, api.CodeWrongState, api.CodeUnsupported, api.CodeTooMany, api.CodeConflict,
		api.CodeExists, api.CodeExpired, api.CodeUnknownKind:
		return refuse(http.StatusBadRequest, "%s", messageWithHint(apiErr))
	}
	return refuse(http.StatusInternalServerError, "%s", messageWithHint(apiErr))
}

// keyError returns a refusal with status 400 that concerns the key, and therefore every item of a batch.
func keyError(format string, args ...any) error {
	r := refuse(http.StatusBadRequest, format, args...)
	r.affectsAllItems = true
	return r
}

// messageWithHint returns the message of apiErr, followed by its hint if it has one.
func messageWithHint(apiErr *api.Error) string {
	if apiErr.Hint == "" {
		return apiErr.Error()
	}
	return apiErr.Error() + ": " + apiErr.Hint
}

// explainDenial returns an error that explains why verb was denied on the named key. Either the key's own restrictions
// forbid the operation, or the client is missing a permission, in which case the error shows how to grant it.
func (s *server) explainDenial(ctx context.Context, apiErr *api.Error, verb api.Verb, name string) error {
	if key, err := s.fetchKey(ctx, name); err == nil && slices.Contains(usageVerbs, verb) {
		if !slices.Contains(key.Usage, verb) {
			return keyError("key type %s does not support this operation: key %s allows %s, but not %s",
				typeOf(key), name, joinVerbs(key.Usage), verb)
		}
		if len(key.Clients) > 0 { // the key is restricted to specific clients, so granting a verb may not help
			return refuse(http.StatusForbidden, "permission denied: %s", messageWithHint(apiErr))
		}
	}
	if causes.FromError(apiErr) == api.CauseKeyForbids {
		return translate(apiErr)
	}

	// The key's restrictions do not explain the denial, so assume that the client is missing the verb or the key's
	// prefix.
	// A client's keys are selected by name prefix. Suggest "app/" for the key "app/db", and "db" for the key "db".
	prefix := cmp.Or(name[:strings.LastIndex(name, "/")+1], name)
	subject, clientName := "The agent's client", "NAME"
	if s.host != nil { // the handler runs in a node, which has authenticated the client by name
		subject, clientName = "The client", s.identity.Client
	}
	// Looking up a key normally requires "list". A node instead authorises the lookup for an operation such as
	// "sign" with that operation's own verb, s.lookupVerb, so that is the verb to report.
	if verb == api.VerbList && s.lookupVerb != "" {
		verb = s.lookupVerb
	}
	otherVerbs := ""
	if verb == api.VerbList { // a lookup is often only the first step of an operation
		otherVerbs = ` It also needs "create" to create a key, "sign" to sign, and "manage" to change or delete a key.`
	}
	namespaceAdvice := ""
	if strings.HasPrefix(name, rootNamespace) { // an agent does not know its prefixes, so it cannot ignore "root"
		namespaceAdvice = " If VAULT_NAMESPACE is root, unset it first, because it becomes part of the key's name."
	}
	return refuse(http.StatusForbidden, "permission denied: %s. %s needs the permission %q for %s.%s%s %s",
		apiErr.Message, subject, verb, name, otherVerbs, namespaceAdvice,
		hints.For(cause.PermissionMissing, clientName, verb, prefix))
}

// usageVerbs are the verbs to which a key's usage can be restricted.
var usageVerbs = []api.Verb{api.VerbSign, api.VerbVerify, api.VerbEncrypt, api.VerbDecrypt, api.VerbDerive, api.VerbMAC}

func joinVerbs(verbs []api.Verb) string {
	texts := make([]string, len(verbs))
	for i, verb := range verbs {
		texts[i] = string(verb)
	}
	return strings.Join(texts, ", ")
}
