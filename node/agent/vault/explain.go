package vault

import (
	"cmp"
	"context"
	"errors"
	"math"
	"net/http"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cluster/causes"
	"github.com/keycustodian/keycustodian/node/api"
)

// explain turns an error of the custodian into Vault's words and status codes. right is the
// right to the key that the request needed. Clients try again only after 5xx.
func (s *server) explain(ctx context.Context, err error, right api.Verb, key string) error {
	r := *translate(err)
	if said := (*api.Error)(nil); r.status == http.StatusForbidden && !r.unapproved && errors.As(err, &said) {
		r = *refusalOf(s.denied(ctx, said, right, key))
	}
	r.ofCustodian = true
	return &r
}

// translate gives an error of a custodian or a host its status.
func translate(err error) *refusal {
	var said *api.Error
	if !errors.As(err, &said) {
		return refuse(http.StatusServiceUnavailable, "the custodians do not answer: %s", api.Plain(err.Error()))
	}
	switch said.Code {
	case api.CodeNotAllowed, api.CodeForbidden, api.CodeUnauthenticated:
		return refuse(http.StatusForbidden, "permission denied: %s", text(said))
	case api.CodeUnapproved:
		r := refuse(http.StatusForbidden, "permission denied: %s", text(said))
		r.unapproved = true
		return r
	case api.CodeNotFound:
		r := refuse(http.StatusBadRequest, "encryption key not found: %s", text(said))
		r.missing = true
		return r
	case api.CodeDecryption:
		return refuse(http.StatusBadRequest,
			"cipher: message authentication failed: the ciphertext was changed, or belongs to another key or associated_data")
	case api.CodeTooLarge:
		return refuse(http.StatusRequestEntityTooLarge, "%s; datakey makes such a key", text(said))
	case api.CodeSealed:
		return refuse(http.StatusServiceUnavailable, "Vault is sealed: %s", text(said))
	case api.CodeNoQuorum, api.CodeStale, api.CodeUnavailable, api.CodeNoDKEK:
		return refuse(http.StatusServiceUnavailable, "%s", text(said))
	case api.CodeLimited:
		r := refuse(http.StatusTooManyRequests, "%s", text(said))
		r.retryAfter = max(1, int(math.Ceil(said.RetryAfterSeconds)))
		return r
	case api.CodeTimeout:
		return refuse(http.StatusGatewayTimeout, "%s", text(said))
	case api.CodeBadRequest, api.CodeWrongState, api.CodeUnsupported, api.CodeTooMany, api.CodeConflict, api.CodeExists, api.CodeExpired, api.CodeUnknownKind:
		return refuse(http.StatusBadRequest, "%s", text(said))
	}
	return refuse(http.StatusInternalServerError, "%s", text(said))
}

// ofKey makes an error that is about the key and not about one item of a batch.
func ofKey(format string, args ...any) error {
	r := refuse(http.StatusBadRequest, format, args...)
	r.ofKey = true
	return r
}

// text returns a refusal of the cluster as text for people, with what to do.
func text(said *api.Error) string {
	if said.Hint == "" {
		return said.Error()
	}
	return said.Error() + ": " + said.Hint
}

// denied explains a refused request. Either the key is not made for that use, or the client
// lacks the right.
func (s *server) denied(ctx context.Context, said *api.Error, right api.Verb, name string) error {
	if key, err := s.show(ctx, name); err == nil && slices.Contains(keyRights, right) {
		if !slices.Contains(key.Usage, right) {
			return ofKey("key type %s does not support this: key %s is for %s, not for %s", typeOf(key), name, joined(key.Usage), right)
		}
		if len(key.Clients) > 0 {
			return refuse(http.StatusForbidden, "permission denied: %s", text(said))
		}
	}
	if causes.FromError(said) == api.CauseKeyForbids {
		return translate(said)
	}
	prefix := cmp.Or(name[:strings.LastIndex(name, "/")+1], name)
	who, client, also := "The agent's client", "NAME", ""
	if s.host != nil {
		who, client = "The client", s.identity.Client
	}
	if right == api.VerbList && s.right != "" {
		right = s.right
	}
	if right == api.VerbList {
		also = ` To create a key it needs "create" too, to sign "sign", and to change or delete a key "manage".`
	}
	return refuse(http.StatusForbidden, "permission denied: %s. %s needs the right %q for %s.%s "+
		"An operator gives rights by nodectl client set %s --add-verbs %s, or --add-prefix %s if it lacks the key",
		said.Message, who, right, name, also, client, right, prefix)
}

// keyRights are the rights to which a key can be restricted.
var keyRights = []api.Verb{api.VerbSign, api.VerbVerify, api.VerbEncrypt, api.VerbDecrypt, api.VerbDerive, api.VerbMAC}

func joined(rights []api.Verb) string {
	texts := make([]string, len(rights))
	for i, right := range rights {
		texts[i] = string(right)
	}
	return strings.Join(texts, ", ")
}
