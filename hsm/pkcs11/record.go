//go:build pkcs11

package pkcs11

import (
	"encoding/base64"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

// record is the metadata that the driver stores in a token about its DKEK. It is normally a public data
// object, so that the token's state can be read without a login. A public record can be forged without the
// PIN, so requireWrappingKey verifies it against the wrapping key, which is derived from the DKEK.
//
// An owner-managed token (Options.Initialised) is one that its owner has initialised with the vendor's tool.
// If such a token does not support data objects, the record is stored in the label of a dummy key.
//
// There are two encodings. Sizes are in bytes, and KCV is the DKEK's key check value.
//
//	01 | number of shares (1) | flags (1) | KCV (8) | check, to the end
//	02 | number of shares (1) | flags (1) | KCV (8) | length (1) | label | check, to the end
type record struct {
	label    string // the device's label if the token's own label must not change, otherwise empty
	shares   int    // the number of DKEK shares; 0 means that the token has no record
	complete bool   // all shares were imported
	trusted  bool   // the security officer marked the wrapping key as trusted
	confined bool   // even with the PIN, keys cannot be exported under another wrapping key
	kcv      hsm.KCV
	check    []byte // identifies the wrapping key: the constant checkKey wrapped under it; empty in a YubiHSM
}

const (
	recordName            = "keycustodian"
	recordVersion         = 1
	recordVersionLabelled = 2
	flagComplete          = 1
	flagTrusted           = 2
	flagConfined          = 4
	recordHeaderSize      = 3 + len(hsm.KCV{})
)

func (r record) encode() []byte {
	flags := byte(0)
	if r.complete {
		flags |= flagComplete
	}
	if r.trusted {
		flags |= flagTrusted
	}
	if r.confined {
		flags |= flagConfined
	}
	out := append([]byte{recordVersion, byte(r.shares), flags}, r.kcv[:]...)
	if r.label != "" {
		out[0] = recordVersionLabelled
		out = append(append(out, byte(len(r.label))), r.label...)
	}
	return append(out, r.check...)
}

// parseRecord reverses record.encode. The result's check shares b's memory.
func parseRecord(b []byte) (r record, ok bool) {
	if len(b) < recordHeaderSize {
		return record{}, false
	}
	version, shares, flags := b[0], int(b[1]), b[2]
	if (version != recordVersion && version != recordVersionLabelled) || shares == 0 {
		return record{}, false
	}

	r = record{shares: shares, complete: flags&flagComplete != 0, trusted: flags&flagTrusted != 0,
		confined: flags&flagConfined != 0}
	copy(r.kcv[:], b[3:])
	rest := b[recordHeaderSize:]
	if version == recordVersionLabelled {
		if len(rest) == 0 || len(rest) < 1+int(rest[0]) {
			return record{}, false
		}
		labelEnd := 1 + int(rest[0])
		r.label, rest = string(rest[1:labelEnd]), rest[labelEnd:]
	}
	r.check = rest
	return r, true
}

// state returns the state of an initialised token with this record.
func (r record) state() hsm.State {
	switch {
	case r.complete:
		return hsm.Ready
	case r.shares > 0:
		return hsm.SharesMissing
	}
	return hsm.NoBackup
}

func recordTemplate() []*pkcs11.Attribute {
	return []*pkcs11.Attribute{
		attribute(pkcs11.CKA_CLASS, pkcs11.CKO_DATA), attribute(pkcs11.CKA_TOKEN, true),
		attribute(pkcs11.CKA_APPLICATION, recordName), attribute(pkcs11.CKA_LABEL, recordName),
	}
}

// recordKeyTemplate identifies the dummy key whose label holds the record in a token without data objects.
// The key's value is the constant checkKey, which is not secret. Its CKA_ID uses wrappingKeySlot, a slot number
// that is reserved for the driver.
func recordKeyTemplate() []*pkcs11.Attribute {
	return []*pkcs11.Attribute{
		attribute(pkcs11.CKA_CLASS, pkcs11.CKO_SECRET_KEY), attribute(pkcs11.CKA_TOKEN, true),
		attribute(pkcs11.CKA_ID, objectID(wrappingKeySlot, []byte(recordName))),
	}
}

// mayStoreRecordInLabel reports whether a key's label is an allowed fallback if the token rejects data objects.
// The token must be owner-managed, and must not be a YubiHSM, whose record is always a data object
// (traits.privateRecord).
func (s *session) mayStoreRecordInLabel() bool {
	return s.options.Initialised && !s.traits.privateRecord
}

// findRecords returns the objects that hold a record, and the encoded record of each.
func (s *session) findRecords() (objects []pkcs11.ObjectHandle, contents [][]byte, err error) {
	collect := func(template []*pkcs11.Attribute, contentAttribute uint) error {
		found, err := s.find(noLimit, template...)
		for _, object := range found {
			values, err := s.getAttributes(object, contentAttribute)
			if err != nil {
				return err
			}
			objects, contents = append(objects, object), append(contents, values[0])
		}
		return err
	}
	err = collect(recordTemplate(), pkcs11.CKA_VALUE)
	searchFailed := err != nil && !isTemplateError(err) // a token without data objects rejects the template
	if searchFailed || !s.mayStoreRecordInLabel() {
		return objects, contents, err
	}

	// An owner-managed token may store the record in the label of a key instead.
	dataCount := len(contents)
	err = collect(recordKeyTemplate(), pkcs11.CKA_LABEL)
	for i := dataCount; i < len(contents); i++ {
		contents[i], _ = base64.RawURLEncoding.DecodeString(string(contents[i])) // parseRecord validates it
	}
	return objects, contents, err
}

// record returns the token's record, or the zero record if none is visible: a token may not support data
// objects, or may hide them until the user logs in.
//
// A record that is found is cached. The absence of a record is cached only if the search succeeded while the user
// was logged in, since only then were all objects visible.
func (s *session) record() (record, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.cachedRecord != nil {
		return *s.cachedRecord, nil
	}

	_, contents, err := s.findRecords()
	hidden := isTemplateError(err) || (!s.loggedIn && isCode(err, pkcs11.CKR_USER_NOT_LOGGED_IN))
	if err != nil && !hidden {
		return record{}, err
	}
	best := record{}
	for _, content := range contents {
		if r, ok := parseRecord(content); ok && !best.complete {
			best = r // an interrupted writeRecord can leave two records; prefer the complete one
		}
	}
	found, allVisible := best.shares > 0, s.loggedIn && !hidden
	if found || allVisible {
		s.cachedRecord = &best
	}
	return best, nil
}

// writeRecord stores and caches r. It deletes the previous records only after the write, so that an
// interruption does not leave the token without a record.
func (s *session) writeRecord(r record) error {
	previous, _, err := s.findRecords()
	if err != nil {
		return err
	}
	template := append(recordTemplate(), attribute(pkcs11.CKA_VALUE, r.encode()))
	if !s.traits.privateRecord { // see putData for why a YubiHSM gets no CKA_PRIVATE
		template = append(template, attribute(pkcs11.CKA_PRIVATE, false))
	}
	written, err := s.module.CreateObject(s.handle, template)
	if isTemplateError(err) && s.mayStoreRecordInLabel() {
		// The token does not support data objects, so fall back to the label of a key.
		written, err = s.module.CreateObject(s.handle, append(recordKeyTemplate(),
			attribute(pkcs11.CKA_LABEL, base64.RawURLEncoding.EncodeToString(r.encode())),
			attribute(pkcs11.CKA_KEY_TYPE, pkcs11.CKK_AES), attribute(pkcs11.CKA_PRIVATE, true),
			attribute(pkcs11.CKA_VALUE, []byte(checkKey))))
	}
	if err != nil {
		return err
	}

	for _, object := range previous {
		if object == written { // NSS overwrites a key that has the same CKA_ID
			continue
		}
		if err := s.module.DestroyObject(s.handle, object); err != nil {
			return err
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.cachedRecord = &r
	return nil
}
