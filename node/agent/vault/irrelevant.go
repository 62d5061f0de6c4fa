package vault

// An invalid or unsupported field value normally fails its request. This file defines the conditions under which such
// a value cannot affect the result, and is ignored with a warning instead.

import (
	"crypto/rsa"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// occurrence identifies a field at the top level of a request, or in one item of a batch.
type occurrence struct {
	request *request
	name    string
	raw     map[string]any // all fields of that request or item
	inItem  bool
}

// A condition reports whether an occurrence of a field is irrelevant to the result.
type condition func(occurrence) bool

func anywhere(occurrence) bool { return true }

func isText(o occurrence) bool { _, ok := o.raw[o.name].(string); return ok }

func besideBatch(o occurrence) bool { return !o.inItem && o.raw["batch_input"] != nil }

func bytesInPath(o occurrence) bool { return o.request.pathValue("{bytes}") != "" }

// forOwner is true if the caller is the agent's owner, who uses the permanent token or the socket.
func forOwner(o occurrence) bool { return o.request.caller.isOwner() }

// forKeys returns a condition that is true if the request's key belongs to one of the families. It is false if the
// lookup fails, for example because the client is not permitted to read the key.
func forKeys(families ...string) condition {
	return func(o occurrence) bool {
		key, err := o.request.keyFor(0)
		return err == nil && slices.Contains(families, keytype.ByName(key.Type).Family)
	}
}

func inItems(c condition) condition {
	return func(o occurrence) bool { return o.inItem && c(o) }
}

// hashIsRedundant is the condition for fields that name a hash algorithm. At the top level, it is true if the path or
// hash_algorithm takes precedence. In an item, it is true if the value is empty or equals the batch's algorithm, or if
// the key signs without a separate hash.
func hashIsRedundant(o occurrence) bool {
	if o.inItem {
		return o.raw[o.name] == "" || o.raw[o.name] == o.request.hashName("hash_algorithm", "algorithm") ||
			forKeys(keytype.Ed25519, keytype.MLDSA)(o)
	}
	preferred, _ := scalar(o.raw["hash_algorithm"])
	return o.request.pathValue("{hash}") != "" || preferred != ""
}

// withoutPadding is true for keys whose signatures have no padding and no salt.
var withoutPadding = forKeys(keytype.EC, keytype.Ed25519, keytype.MLDSA)

// saltIsDefault is true if the requested salt length is automatic or the size of the hash, which every RSA-PSS
// signature uses anyway, or if the key uses no salt.
func saltIsDefault(o occurrence) bool {
	salt, _ := asSalt(o.raw[o.name])
	how, _ := o.request.scheme() // sign has already validated the scheme
	return salt == rsa.PSSSaltLengthAuto || salt == rsa.PSSSaltLengthEqualsHash ||
		(how.hash != 0 && salt == how.hash.Size()) || withoutPadding(o)
}

// warnIfIrrelevant reports whether an occurrence of f can be ignored instead of being refused with the given reason.
// If so, it adds a warning to the response.
func (f field) warnIfIrrelevant(o occurrence, reason error) bool {
	if f.irrelevant == nil || !f.irrelevant(o) {
		return false
	}
	o.request.warn("Endpoint ignored a value that this request does not need: %v", reason)
	return true
}

// decode is like [fieldTable.decode], but drops invalid values that are irrelevant, with a warning. inItem specifies
// whether raw is an element of batch_input.
func (q *request) decode(t fieldTable, raw map[string]any, inItem bool) (fields, []string, error) {
	decoded, unknown, err := t.decode(raw)
	if err == nil {
		return decoded, unknown, nil
	}

	relevant := maps.Clone(raw)
	for _, name := range slices.Sorted(maps.Keys(raw)) {
		_, _, err := t.decode(map[string]any{name: raw[name]})
		if err != nil && t[name].warnIfIrrelevant(occurrence{q, name, raw, inItem}, err) {
			delete(relevant, name)
		}
	}
	decoded, unknown, err = t.decode(relevant)
	decoded.incomplete = true
	return decoded, unknown, err
}
