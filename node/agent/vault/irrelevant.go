package vault

// This file decides when a value that would be refused cannot change the result of its request.
// Such a value is ignored with a warning.

import (
	"crypto/rsa"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// occurrence is a field in a request, or in one item of its batch.
type occurrence struct {
	request *request
	name    string
	raw     map[string]any // all fields of that request or item
	inItem  bool
}

// condition reports whether a field cannot change the result where it occurs.
type condition func(occurrence) bool

func anywhere(occurrence) bool { return true }

func isText(o occurrence) bool { _, ok := o.raw[o.name].(string); return ok }

func besideBatch(o occurrence) bool { return !o.inItem && o.raw["batch_input"] != nil }

func bytesInPath(o occurrence) bool { return o.request.part("{bytes}") != "" }

// forOwner holds for the permanent token and the socket.
func forOwner(o occurrence) bool { return o.request.caller.isOwner() }

// forKeys holds for keys of these families. It does not hold if the client may not look the key up.
func forKeys(families ...string) condition {
	return func(o occurrence) bool {
		key, err := o.request.keyFor(0)
		return err == nil && slices.Contains(families, keytype.ByName(key.Type).Family)
	}
}

func inItems(c condition) condition {
	return func(o occurrence) bool { return o.inItem && c(o) }
}

// hashIsRedundant holds for the name of a hash if the path or another field takes precedence. In an item, it holds if
// the item names none or that of the whole batch, or if the key signs without a hash.
func hashIsRedundant(o occurrence) bool {
	if o.inItem {
		return o.raw[o.name] == "" || o.raw[o.name] == o.request.hashName("hash_algorithm", "algorithm") || forKeys(keytype.Ed25519, keytype.MLDSA)(o)
	}
	preferred, _ := scalar(o.raw["hash_algorithm"])
	return o.request.part("{hash}") != "" || preferred != ""
}

// withoutPadding holds for keys whose signatures have no padding and no salt.
var withoutPadding = forKeys(keytype.EC, keytype.Ed25519, keytype.MLDSA)

// saltIsDefault holds if a request to sign names the length of salt that every signature gets.
func saltIsDefault(o occurrence) bool {
	salt, _ := asSalt(o.raw[o.name])
	how, _ := o.request.scheme() // sign has checked it
	return salt == rsa.PSSSaltLengthAuto || salt == rsa.PSSSaltLengthEqualsHash || how.hash != 0 && salt == how.hash.Size() || withoutPadding(o)
}

// warnIfIrrelevant reports whether a field that would be refused for this reason is irrelevant. If so, it warns.
func (f field) warnIfIrrelevant(o occurrence, reason error) bool {
	if f.irrelevant == nil || !f.irrelevant(o) {
		return false
	}
	o.request.warn("Endpoint ignored a value that this request does not need: %v", reason)
	return true
}

// decode is [table.decode] for the fields of the request or of an item, without the wrong values that are irrelevant.
func (q *request) decode(t fieldTable, raw map[string]any, inItem bool) (fields, []string, error) {
	decoded, unknown, err := t.decode(raw)
	if err == nil {
		return decoded, unknown, nil
	}
	relevant := maps.Clone(raw)
	for _, name := range slices.Sorted(maps.Keys(raw)) {
		if _, _, err := t.decode(map[string]any{name: raw[name]}); err != nil && t[name].warnIfIrrelevant(occurrence{q, name, raw, inItem}, err) {
			delete(relevant, name)
		}
	}
	decoded, unknown, err = t.decode(relevant)
	decoded.incomplete = true
	return decoded, unknown, err
}
