package transit

import (
	"net/http"
	"slices"
)

// This file recognises requests for Vault's PKI and KV engines. Most of them match no Transit endpoint, and get
// errNoPath. However, any path can be a mount, so some do match: pki/sign/ROLE looks like a request to sign with the
// key pki/ROLE, and secret/data/keys/NAME like one to read or create the key secret/data/NAME.

const onlyTransit = "this server implements only the Transit engine, not PKI or KV; use Vault or OpenBao for those"

// checkEngine refuses a write whose fields show that it is meant for the PKI or KV engine. Otherwise a PKI client would
// get advice about a key that it never meant to use, and a KV client could assume that its secret had been stored.
func (q *request) checkEngine() error {
	sent := q.fields.raw
	isSign := q.mount != "" && q.matched[0] == "sign"
	if isSign && sent["csr"] != nil && q.fields.mayBeMisplaced("input") && !q.fields.has("batch_input") {
		return invalid("not supported: this is a request for the PKI engine to sign a certificate: %s", onlyTransit)
	}
	if _, hasSecret := sent["data"].(map[string]any); hasSecret && q.hasKVPath() {
		return invalid("not supported: this is a request for the KV engine to store a secret: %s", onlyTransit)
	}
	return nil
}

// hasKVPath reports whether the path has the form MOUNT/data/PATH or MOUNT/metadata/PATH, as in version 2 of the KV
// engine. A Transit mount may have that form too.
func (q *request) hasKVPath() bool {
	if len(q.segments) < 3 || q.segments[0] == "sys" || q.segments[0] == "auth" {
		return false
	}
	inner := q.segments[1 : len(q.segments)-1]
	return slices.Contains(inner, "data") || slices.Contains(inner, "metadata")
}

// withKVNote extends the error for a denied or unsupported request that may be meant for the KV engine. It retains the
// status, because the request may equally be meant for Transit.
func (q *request) withKVNote(err error) error {
	r := *refusalOf(err)
	isDeniedRead := r.status == http.StatusForbidden && q.method != opWrite
	if !q.hasKVPath() || (!isDeniedRead && r.status != http.StatusMethodNotAllowed) {
		return err
	}
	r.text += " (if the request is for a KV secret: " + onlyTransit + ")"
	return &r
}
