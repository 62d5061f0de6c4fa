package keys

import (
	"bytes"
	"context"
	"crypto/sha256"
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/pki/crl"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// This file records the certificates and revocation lists (CRLs) that a key has signed. The signature proves that
// whatever approvals the key's rule requires have been given.

// maxCRLAge limits how long ago a CRL may have been built, which includes the wait for its approvals. Without the
// limit, an outdated public CRL could pass for the whole past of an imported CA.
const maxCRLAge = fsm.MaxCeremonyTTL + time.Hour

// maxCRLLead limits how far the signer's clock may be ahead. Later CRLs would inherit its dates of revocation.
const maxCRLLead = 10 * time.Minute

// RecordSigned records the certificate or the CRL in q. It returns false if the cluster's command version has no
// such records.
func (k *Keys) RecordSigned(
	ctx context.Context, caller local.Caller, requestID fsm.RequestID, q *api.KeySignedRequest,
) (recorded bool, _ error) {
	if (len(q.Certificate) == 0) == (len(q.CRL) == 0) {
		return false, local.Malformed("exactly one of certificate and crl is required")
	}
	if err := k.CheckReady(); err != nil {
		return false, err
	}
	name, _, err := SplitVersion(q.Key)
	if err != nil {
		return false, err
	}
	view, err := k.node.LatestView(ctx)
	if err != nil {
		return false, err
	}
	if err := k.node.Authorise(view, caller, fsm.Sign, name); err != nil {
		return false, err
	}
	key, version, err := FindVersion(view, q.Key)
	if err != nil || view.CommandVersion() < fsm.CARecordsSince {
		return false, err
	}

	var bodies []fsm.Body
	if len(q.CRL) > 0 {
		bodies, err = k.revocationCommands(view, key, version, q)
	} else {
		bodies, err = issueCommands(key, version, q.Certificate)
	}
	if err != nil {
		return false, err
	}
	for i, body := range bodies {
		var id fsm.RequestID // zero generates one
		if i == len(bodies)-1 {
			id = requestID
		}
		proposeCtx, cancel := local.WithProposeTimeout(ctx)
		result, err := k.node.Propose(proposeCtx, k.node.NewCommand(caller, id, body))
		cancel()
		if err != nil {
			return false, err
		}
		if body.Kind() == fsm.KindCAIssue && result.Value.Number == 0 {
			return false, &api.Error{
				Code:    api.CodeTooMany,
				Message: fmt.Sprintf("key %s has its limit of %d recorded certificates", name, fsm.MaxIssuedCertificates),
				Hint:    "issue with another key until old records are dropped; revoking still works",
			}
		}
	}
	return true, nil
}

// checkSignedBy returns an error unless version has signed the certificate or CRL in der.
func checkSignedBy(key *fsm.Key, version *fsm.Version, der []byte) error {
	if key.Type.Symmetric() {
		return local.BadRequest("key %s is of type %s: only a key pair can be a CA", key.Name, key.Type)
	}
	public, err := device.VersionPublicKey(version)
	if err != nil {
		return err
	}
	if err := certs.CheckSignature(der, public); err != nil {
		return local.BadRequest("the signature is not that of %s@%d: %s", key.Name, version.N, api.OneLine(err.Error()))
	}
	return nil
}

// issueCommands returns the one command that records a certificate.
func issueCommands(key *fsm.Key, version *fsm.Version, der []byte) ([]fsm.Body, error) {
	if err := checkSignedBy(key, version, der); err != nil {
		return nil, err
	}
	c, err := certs.ParseCertificate(der)
	if err != nil {
		return nil, local.BadRequest("invalid certificate: %s", api.OneLine(err.Error()))
	}
	facts := fsm.CertificateFacts{
		Serial:    c.SerialNumber.Text(16),
		Subject:   text.Truncate(api.OneLine(c.Subject.String()), fsm.MaxReasonLen),
		Names:     recordedNames(c),
		NotBefore: c.NotBefore.UnixMilli(),
		NotAfter:  c.NotAfter.UnixMilli(),
	}
	return []fsm.Body{&fsm.CAIssue{Name: key.Name, Version: version.N, Facts: facts}}, nil
}

// recordedNames returns the distinct names of c that fit into a record.
func recordedNames(c *x509.Certificate) (names []string) {
	all := slices.Concat([]string{c.Subject.CommonName}, c.DNSNames, c.EmailAddresses)
	for _, ip := range c.IPAddresses {
		all = append(all, ip.String())
	}
	for _, uri := range c.URIs {
		all = append(all, uri.String())
	}
	size := 0
	for _, name := range all {
		name = api.OneLine(name)
		fits := len(name) <= fsm.MaxReasonLen && size+len(name) <= fsm.MaxIssuedNamesLen
		if name != "" && fits && !slices.Contains(names, name) {
			names, size = append(names, name), size+len(name)+len(" ")
		}
	}
	return names
}

// revocationCommands returns the commands that record the CRL in q, or none if it has been recorded.
func (k *Keys) revocationCommands(
	view *fsm.View, key *fsm.Key, version *fsm.Version, q *api.KeySignedRequest,
) ([]fsm.Body, error) {
	list, err := crl.ParseComplete(q.CRL)
	if err != nil {
		return nil, local.BadRequest("invalid CRL: %v", err)
	}
	if err := checkSignedBy(key, version, list.Raw); err != nil {
		return nil, err
	}
	header := fsm.CRLHeader{
		Number: list.Number.Bytes(), ThisUpdate: list.ThisUpdate.UnixMilli(), NextUpdate: list.NextUpdate.UnixMilli(),
		Extensions: list.Extensions(), Digest: sha256.Sum256(list.Raw),
	}
	if last, ok := view.LastCRL(key.ID, version.N); ok && last.Header.Digest == header.Digest {
		return nil, nil // the response to an earlier attempt was lost
	}
	if now := k.node.AgreedTime(); now.Sub(list.ThisUpdate) > maxCRLAge || list.ThisUpdate.Sub(now) > maxCRLLead {
		return nil, local.BadRequest("the CRL is dated %s, but the cluster's time is %s: check the clocks, "+
			"and sign a new CRL", words.Time(list.ThisUpdate), words.Time(now))
	}

	batches := revocationBatches{
		template: fsm.CARevoke{Name: key.Name, Version: version.N, Revision: q.Revision, Header: header},
	}
	listed := make(map[string]bool, len(list.Entries))
	for _, e := range list.Entries {
		entry := fsm.CRLEntry{Serial: e.Serial.Text(16), DER: e.Encode(), Hold: e.IsHold()}
		listed[entry.Serial] = true
		if stored, ok := view.Revocation(key.ID, entry.Serial); !ok || !bytes.Equal(stored.Entry.DER, entry.DER) {
			command := batches.reserve(len(entry.Serial) + len(entry.DER))
			command.Entries = append(command.Entries, entry)
		}
	}
	for stored := range view.Revocations(key.ID, "" /* start */) {
		if serial := stored.Entry.Serial; stored.Entry.Hold && !listed[serial] {
			command := batches.reserve(len(serial))
			command.Released = append(command.Released, serial)
		}
	}
	batches.reserve(0).Incomplete = false
	return batches.bodies, nil
}

// revocationBatches divides the changes of one CRL among commands of a permitted size.
type revocationBatches struct {
	template fsm.CARevoke
	bodies   []fsm.Body
	size     int // of the items in the last command
}

// reserve returns the command to which the caller adds an item of the given size.
func (b *revocationBatches) reserve(size int) *fsm.CARevoke {
	const itemOverhead, maxSize = 16, fsm.MaxCommandBytes * 3 / 4 // the rest is for the header
	if b.size += size + itemOverhead; b.size > maxSize || b.bodies == nil {
		next := b.template
		next.Revision += uint64(len(b.bodies))
		next.Incomplete = true
		b.bodies, b.size = append(b.bodies, &next), size+itemOverhead
	}
	return b.bodies[len(b.bodies)-1].(*fsm.CARevoke)
}
