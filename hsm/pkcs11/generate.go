//go:build pkcs11

package pkcs11

import (
	"crypto"
	"fmt"
	"slices"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// This file generates keys. A template is the list of attributes with which an object is created, and a
// usage is a boolean attribute, such as CKA_SIGN, that permits an operation.
//
// A slot is the number by which the caller refers to a key. An error is wrapped in partialError if objects may
// have been left in the token. During a trial (session.inTrial), the driver tests the token with temporary
// keys, possibly without a login.

// allowedUsages lists the usages that are enabled for the private or secret keys of each family.
var allowedUsages = map[hsm.Family][]uint{
	hsm.FamilyRSA:     {pkcs11.CKA_SIGN, pkcs11.CKA_DECRYPT},
	hsm.FamilyEC:      {pkcs11.CKA_SIGN, pkcs11.CKA_DERIVE},
	hsm.FamilyEd25519: {pkcs11.CKA_SIGN},
	hsm.FamilyHMAC:    {pkcs11.CKA_SIGN, pkcs11.CKA_VERIFY},
	hsm.FamilyAES:     {pkcs11.CKA_SIGN, pkcs11.CKA_VERIFY, pkcs11.CKA_ENCRYPT, pkcs11.CKA_DECRYPT},
}

// usagesByClass lists the usages that each class of key can have. Templates normally set all of them
// explicitly, because a module may default an omitted usage to true.
var usagesByClass = map[uint][]uint{
	pkcs11.CKO_PRIVATE_KEY: {pkcs11.CKA_SIGN, pkcs11.CKA_DECRYPT, pkcs11.CKA_DERIVE,
		pkcs11.CKA_UNWRAP, pkcs11.CKA_SIGN_RECOVER},
	pkcs11.CKO_PUBLIC_KEY: {pkcs11.CKA_VERIFY, pkcs11.CKA_ENCRYPT, pkcs11.CKA_DERIVE,
		pkcs11.CKA_WRAP, pkcs11.CKA_VERIFY_RECOVER},
	pkcs11.CKO_SECRET_KEY: {pkcs11.CKA_SIGN, pkcs11.CKA_VERIFY, pkcs11.CKA_ENCRYPT, pkcs11.CKA_DECRYPT,
		pkcs11.CKA_DERIVE, pkcs11.CKA_WRAP, pkcs11.CKA_UNWRAP},
}

// usageAttributes returns an attribute for each usage of class, with the value that allowed returns. Some
// tokens reject a usage that does not apply to the key type, even if it is false. Those tokens get short
// templates, which contain only the allowed usages.
func (t *token) usageAttributes(class uint, allowed func(usage uint) bool) (out []*pkcs11.Attribute) {
	short := t.shortTemplates.Load()
	for _, usage := range usagesByClass[class] {
		if allowed(usage) || !short {
			out = append(out, attribute(usage, allowed(usage)))
		}
	}
	return out
}

// withTemplateFallback calls do, which creates objects with the given CKA_ID and classes. If the token
// rejects a full template, it calls do again with short templates (see usageAttributes). Short templates
// then stay enabled, unless the token rejects them too.
func (s *session) withTemplateFallback(id []byte, do func() error, classes ...uint) error {
	err := do()
	if !isTemplateError(err) || s.shortTemplates.Load() {
		return err
	}
	for _, class := range classes { // the failed attempt may have left objects behind
		if err := s.destroy(class, id); err != nil {
			return partialError{err}
		}
	}
	s.shortTemplates.Store(true)
	retryErr := do()
	if isTemplateError(retryErr) {
		s.shortTemplates.Store(false)
		return err
	}
	return retryErr
}

// secretTemplate returns the template for a private or secret key, which can leave the token only in
// wrapped form. If trusted is set, the key can be wrapped only under a key that the security officer has
// marked as trusted.
func (s *session) secretTemplate(class uint, family hsm.Family, id []byte, label string,
	trusted bool) []*pkcs11.Attribute {
	persistent := !s.inTrial
	requiresLogin := persistent || s.loggedIn // a trial without a login cannot create private objects
	out := []*pkcs11.Attribute{
		attribute(pkcs11.CKA_TOKEN, persistent), attribute(pkcs11.CKA_PRIVATE, requiresLogin),
		attribute(pkcs11.CKA_SENSITIVE, true),
		attribute(pkcs11.CKA_EXTRACTABLE, true), attribute(pkcs11.CKA_ID, id), attribute(pkcs11.CKA_LABEL, label),
	}
	if trusted {
		out = append(out, attribute(pkcs11.CKA_WRAP_WITH_TRUSTED, true))
	}
	return append(out, s.usageAttributes(class, func(usage uint) bool {
		isCMACUsage := family == hsm.FamilyAES && (usage == pkcs11.CKA_SIGN || usage == pkcs11.CKA_VERIFY)
		if isCMACUsage && !s.traits.aesSigns {
			return false
		}
		return slices.Contains(allowedUsages[family], usage)
	})...)
}

// publicTemplate returns the template for the public key of a pair. It sets CKA_PRIVATE so that the public key
// cannot be replaced without the PIN, provided that the token stores it as a separate object and the user is
// logged in.
func (s *session) publicTemplate(family hsm.Family, id []byte, label string) []*pkcs11.Attribute {
	out := []*pkcs11.Attribute{
		attribute(pkcs11.CKA_TOKEN, !s.inTrial), attribute(pkcs11.CKA_PRIVATE, s.traits.publicKeyObjects && s.loggedIn),
		attribute(pkcs11.CKA_ID, id), attribute(pkcs11.CKA_LABEL, label),
	}
	return append(out, s.usageAttributes(pkcs11.CKO_PUBLIC_KEY, func(usage uint) bool {
		return usage == pkcs11.CKA_VERIFY || (usage == pkcs11.CKA_ENCRYPT && family == hsm.FamilyRSA)
	})...)
}

// reserveSlot validates the parameters of a new key and reserves its slot. It also returns the token's
// metadata record. An empty keyType is not checked. On success, the caller must call release with the
// new key, which is then cached, or with nil if no key was created.
func (s *session) reserveSlot(op string, slot hsm.Slot, keyType hsm.KeyType,
	a hsm.Attributes) (release func(*key), r record, err error) {
	if _, r, err = s.requireWrappingKey(op); err != nil {
		return nil, r, err
	}
	switch {
	case keyType != "" && !slices.Contains(s.types, keyType):
		return nil, r, s.fail(op, hsm.ErrUnsupported, describeMissingType(keyType, s.types))
	case slot < 1 || int(slot) > s.keyCapacity():
		return nil, r, s.fail(op, hsm.ErrBadSlot, "")
	case len(a.Label) > hsm.MaxLabel || len(a.Tag) > hsm.MaxTag:
		return nil, r, s.fail(op, hsm.ErrBadInput, "label or tag too long")
	}
	release, err = s.reserveIfEmpty(op, slot)
	return release, r, err
}

func describeMissingType(missing hsm.KeyType, offered []hsm.KeyType) string {
	return fmt.Sprintf("this token makes no %.20s keys that can come back, only %v", missing, offered)
}

// reserveIfEmpty prevents concurrent operations from creating a key in slot, until release is called as described
// for reserveSlot. It returns hsm.ErrSlotUsed if the slot is occupied or already reserved.
func (s *session) reserveIfEmpty(op string, slot hsm.Slot) (release func(*key), err error) {
	// s.cachedKeys caches the object in each slot. It is nil until s.list fills it.
	s.mu.Lock()
	listed := s.cachedKeys != nil
	s.mu.Unlock()
	if !listed {
		if _, err := s.list(); err != nil {
			return nil, err
		}
	}

	s.mu.Lock()
	used := s.cachedKeys[slot] != nil || s.reserved[slot]
	orphanID := s.orphanPublics[slot]
	if !used {
		s.reserved[slot] = true
	}
	s.mu.Unlock()
	if used {
		return nil, s.fail(op, hsm.ErrSlotUsed, "")
	}
	release = func(created *key) {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.reserved, slot)
		s.changes++ // prevents a concurrent listing from caching a stale result
		if created != nil && s.cachedKeys != nil {
			s.cachedKeys[slot] = created
		}
	}

	// An interrupted operation may have left a public key, which could be mistaken for that of the new key.
	if orphanID != nil {
		if err := s.destroy(pkcs11.CKO_PUBLIC_KEY, orphanID); err != nil {
			release(nil)
			return nil, err
		}
	}
	return release, nil
}

// generate generates a key in an empty slot.
func (t *token) generate(slot hsm.Slot, keyType hsm.KeyType, a hsm.Attributes) (object hsm.Object, err error) {
	const op = "generate"
	err = t.withLogin(op, mayModify, func(s *session) error {
		release, r, err := s.reserveSlot(op, slot, keyType, a)
		if err != nil {
			return err
		}
		var created *key
		defer func() { release(created) }()
		created, err = s.vendor.generate(s, slot, keyType, a, r)
		if err != nil {
			return err
		}
		object = created.object
		return nil
	})
	return object, err
}

// standardKey returns the description of a new key whose CKA_ID consists of idPrefix, the slot and the tag. The
// description's Tag is the last part of that ID, and so a copy of a.Tag.
func standardKey(slot hsm.Slot, keyType hsm.KeyType, a hsm.Attributes) *key {
	id := objectID(slot, a.Tag)
	object := hsm.Object{Slot: slot, Type: keyType,
		Attributes: hsm.Attributes{Label: a.Label, Tag: id[len(idPrefix)+idSlotSize:]}}
	return &key{class: classOf(keyType), id: id, name: a.Label, object: object}
}

// classOf returns the CKA_CLASS of the object that holds the secret of a key of this type.
func classOf(keyType hsm.KeyType) uint {
	if keyType.Symmetric() {
		return pkcs11.CKO_SECRET_KEY
	}
	return pkcs11.CKO_PRIVATE_KEY
}

// generate implements vendor.generate for every token except a YubiHSM.
func (standardToken) generate(s *session, slot hsm.Slot, keyType hsm.KeyType, a hsm.Attributes,
	r record) (_ *key, err error) {
	k := standardKey(slot, keyType, a)
	err = s.withTemplateFallback(k.id, func() error { return s.generateKey(k, r.trusted) },
		k.class, pkcs11.CKO_PUBLIC_KEY)
	if err != nil {
		return nil, err
	}
	return k, nil
}

// generateKey generates the key that k describes. It records in k the public key, and any protective
// attributes that the token ignored. For trusted, see secretTemplate.
func (s *session) generateKey(k *key, trusted bool) error {
	if k.object.Type.Symmetric() {
		return s.generateSecret(k, trusted)
	}
	return s.generatePair(k, trusted)
}

func (s *session) generateSecret(k *key, trusted bool) error {
	keyType, id, label := k.object.Type, k.id, k.name
	template := append(s.secretTemplate(pkcs11.CKO_SECRET_KEY, keyType.Family(), id, label, trusted),
		attribute(pkcs11.CKA_VALUE_LEN, keyType.Bits()/8))
	handle, err := s.module.GenerateKey(s.handle, mechanism(generators[keyType.Family()], nil), template)
	if err != nil {
		// Retry with a session object, only to find out whether the token's storage caused the failure.
		return s.diagnoseStorage(err, func() ([]pkcs11.ObjectHandle, error) {
			temporary, err := s.module.GenerateKey(s.handle,
				mechanism(generators[keyType.Family()], nil), sessionTemplate(template))
			return []pkcs11.ObjectHandle{temporary}, err
		})
	}
	return s.acceptGenerated(keyHandle{k, handle}, noPublicKey, trusted)
}

func (s *session) generatePair(k *key, trusted bool) error {
	keyType, id, label := k.object.Type, k.id, k.name
	family := keyType.Family()
	public := s.publicTemplate(family, id, label)
	switch family {
	case hsm.FamilyRSA:
		public = append(public, attribute(pkcs11.CKA_MODULUS_BITS, keyType.Bits()),
			attribute(pkcs11.CKA_PUBLIC_EXPONENT, []byte{1, 0, 1})) // 65537
	default:
		public = append(public, attribute(pkcs11.CKA_EC_PARAMS, keytype.ByName(keyType).OID))
	}
	private := s.secretTemplate(pkcs11.CKO_PRIVATE_KEY, family, id, label, trusted)
	publicHandle, handle, err := s.module.GenerateKeyPair(s.handle, mechanism(generators[family], nil), public, private)
	if err != nil {
		// Retry with session objects, only to find out whether the token's storage caused the failure.
		return s.diagnoseStorage(err, func() ([]pkcs11.ObjectHandle, error) {
			tempPublic, tempPrivate, err := s.module.GenerateKeyPair(s.handle,
				mechanism(generators[family], nil), sessionTemplate(public), sessionTemplate(private))
			return []pkcs11.ObjectHandle{tempPublic, tempPrivate}, err
		})
	}

	var publicKey crypto.PublicKey
	if family == hsm.FamilyRSA {
		values, err := s.getAttributes(publicHandle, pkcs11.CKA_MODULUS, pkcs11.CKA_PUBLIC_EXPONENT)
		if err != nil {
			return partialError{err}
		}
		publicKey = rsaPublic(values[0], values[1])
	} else {
		values, err := s.getAttributes(publicHandle, pkcs11.CKA_EC_POINT)
		if err != nil {
			return partialError{err}
		}
		publicKey = parsePoint(keyType, values[0])
	}
	if typeOf(publicKey) != keyType {
		return partialError{fmt.Errorf("requested a key of type %s, but the token returned a different kind (%T): "+
			"the token or its PKCS#11 module is faulty",
			keyType, publicKey)}
	}
	k.object.Public = publicKey
	return s.acceptGenerated(keyHandle{k, handle}, publicHandle, trusted)
}
