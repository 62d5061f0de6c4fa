package pkcs11

import (
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// This file contains the handlers of the PKCS #11 functions that find, read, create, change and destroy objects.
//
// A handler is a method of application, the state of one connection. It decodes its arguments from x.in, and calls
// x.endRequest to check that they were well formed. It encodes its results to x.out, which is discarded if the handler
// fails. Constants such as ckrOK and ckaValue correspond to CKR_OK and CKA_VALUE in the standard.
//
// A capacity describes the caller's output buffer: it is a size, noBuffer (zero, for a null pointer), or
// emptyBuffer (a marker for a buffer of size zero).

// findInit handles C_FindObjectsInit. It runs the whole search, and stores the result in the session for findNext.
func (a *application) findInit(x *exchange) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	wanted := x.in.template()
	if err := x.endRequest(); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.searching {
		return ckrOperationActive
	}
	if s.found, err = a.find(x, wanted); err != nil {
		return err
	}
	s.searching = true
	return nil
}

// findNext handles C_FindObjects. It returns as many of the remaining handles as fit in the caller's buffer.
func (a *application) findNext(x *exchange) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	buffer := x.in.capacity()
	if err := x.endRequest(); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.searching {
		return ckrOperationNotInitialized
	}
	n := 0
	if buffer != emptyBuffer {
		n = min(int(buffer), len(s.found))
	}
	// This response must always be an array. Pass a capacity of at least 1, because x.out.numbers encodes only a
	// length for noBuffer.
	x.out.numbers(s.found[:n], max(buffer, 1))
	s.found = s.found[n:]
	return nil
}

// findFinal handles C_FindObjectsFinal.
func (a *application) findFinal(x *exchange) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.searching {
		return ckrOperationNotInitialized
	}
	s.searching, s.found = false, nil
	return x.endRequest()
}

// getAttributes handles C_GetAttributeValue. A problem with one attribute must not prevent the caller from
// receiving the others, so the return value is encoded after the attributes instead of as an error.
func (a *application) getAttributes(x *exchange) error {
	if _, err := a.session(x.in.uint64()); err != nil {
		return err
	}
	o, err := a.object(x.in.uint64())
	if err != nil {
		return err
	}
	count := x.in.uint32()
	if count > maxAttributes {
		return refuse(ckrArgumentsBad, "%d attributes were requested, but the limit is %d: "+
			"the application must request fewer in each call", count, maxAttributes)
	}
	x.out.uint32(count)
	outcome := ckrOK
	for range count {
		kind, buffer := attributeType(x.in.uint32()), x.in.capacity()
		value, ok := o.value(kind)
		switch {
		case o.isSensitive(kind):
			outcome = ckrAttributeSensitive
			x.out.unavailableAttribute(kind)
		case !ok:
			outcome = ckrAttributeTypeInvalid
			x.out.unavailableAttribute(kind)
		default:
			x.out.attribute(attribute{kind, value})
			if kind == ckaValue {
				a.recordCertificateRead(o) // C_SignInit later checks that its key matches this certificate
			}
			if buffer != noBuffer && !buffer.canHold(len(value)) {
				outcome = ckrBufferTooSmall
			}
		}
	}
	x.out.uint64(uint64(outcome))
	return x.endRequest()
}

// destroyObject handles C_DestroyObject for derived secrets, certificates and keys.
func (a *application) destroyObject(x *exchange) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	handle := x.in.uint64()
	if err := x.endRequest(); err != nil {
		return err
	}
	o, err := a.object(handle)
	switch {
	case err != nil:
		return err
	case o.identity == "": // a derived secret
		a.removeSecret(handle)
		return nil
	case s.flags&ckfRWSession == 0:
		return ckrSessionReadOnly
	case o.certificate != nil:
		return a.removeCertificate(x, o)
	}
	return a.deleteKey(x, o)
}

// createObject handles C_CreateObject, which supports only certificates.
func (a *application) createObject(x *exchange) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	wanted := x.in.template()
	if err := x.endRequest(); err != nil {
		return err
	}
	if s.flags&ckfRWSession == 0 && wanted.boolOr(ckaToken, false) { // CKA_TOKEN requests a persistent object
		return ckrSessionReadOnly
	}
	handle, err := a.storeCertificate(x, wanted)
	x.out.uint64(handle)
	return err
}

// setAttributes handles C_SetAttributeValue, with which a program changes a key's ID or label.
func (a *application) setAttributes(x *exchange) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	handle, wanted := x.in.uint64(), x.in.template()
	if err := x.endRequest(); err != nil {
		return err
	}
	o, err := a.object(handle)
	if err != nil {
		return err
	}
	if s.flags&ckfRWSession == 0 {
		return ckrSessionReadOnly
	}
	return a.rename(x, o, wanted)
}

func (a *application) generateKey(*exchange) error {
	return refuse(ckrFunctionNotSupported, "secret keys cannot be generated through PKCS #11: %s",
		hints.For(cause.CannotCreateAES))
}

// generateKeyPair handles C_GenerateKeyPair by creating a key in the cluster.
func (a *application) generateKeyPair(x *exchange) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	m, err := x.in.mechanism(a.clientVersion, ckfGenerateKeyPair)
	if err != nil {
		return err
	}
	public, private := x.in.template(), x.in.template()
	if err := x.endRequest(); err != nil {
		return err
	}
	if m.kind == noMechanism { // the caller passed a null pointer
		return ckrMechanismInvalid
	}
	if s.flags&ckfRWSession == 0 {
		return ckrSessionReadOnly
	}

	config, err := a.config.withOriginIdentity(x) // another process may supply the prefix of the key's name
	if err != nil {
		return err
	}
	request, err := config.newCreateRequest(m, public, private)
	if err != nil {
		return err
	}
	key, err := a.createKey(x, request)
	if m.key == ckkEC && returnValueOf(err) == ckrMechanismInvalid { // no device supports the key's type
		return &refusal{ckrCurveNotSupported, err}
	}
	if err != nil {
		return err
	}
	publicHandle, privateHandle := a.token.registerKey(key)
	if publicHandle == 0 || privateHandle == 0 {
		return refuse(ckrDeviceError, "key %s was created in the cluster, but this token cannot use it: %s", key.Name,
			hints.For(cause.KeyNotListed))
	}
	x.out.uint64(publicHandle)
	x.out.uint64(privateHandle)
	return nil
}

// deriveKey handles C_DeriveKey. The protocol has two calls for that function; deriveKey2 handles the other.
func (a *application) deriveKey(x *exchange) error {
	handle, err := a.derive(x)
	x.out.uint64(handle)
	return err
}

// deriveKey2 is like deriveKey, but its response has two more values before the handle: the return value, and
// a zero byte which indicates that the mechanism's parameters are unchanged.
func (a *application) deriveKey2(x *exchange) error {
	handle, err := a.derive(x)
	x.out.uint64(uint64(ckrOK))
	x.out.byte(0)
	x.out.uint64(handle)
	return err
}

// derive decodes a C_DeriveKey request, has the cluster compute the ECDH shared secret, and returns the
// handle of a session object that holds the secret.
func (a *application) derive(x *exchange) (uint64, error) {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return 0, err
	}
	m, err := x.in.mechanism(a.clientVersion, ckfDerive)
	if err != nil {
		return 0, err
	}
	handle, wanted := x.in.uint64(), x.in.template()
	if err := x.endRequest(); err != nil {
		return 0, err
	}
	if m.kind == noMechanism {
		return 0, ckrMechanismInvalid
	}
	key, err := a.keyFor(handle, m, ckaDerive)
	if err != nil {
		return 0, err
	}
	if wanted.boolOr(ckaToken, false) {
		return 0, refuse(ckrTemplateInconsistent,
			"a derived secret cannot be stored in the token: CKA_TOKEN must be false")
	}
	x.markForReport(key.ref) // log the outcome through Config.Report, even if the call succeeds
	secret, err := deriveSharedSecret(x, a.config.Custodian, m, key)
	if err != nil {
		return 0, err
	}
	if secret, err = truncateSecret(secret, wanted); err != nil {
		return 0, err
	}
	return a.addSecret(secretObject(secret), s)
}

// truncateSecret shortens secret to the template's CKA_VALUE_LEN, unless that is absent or zero. As
// PKCS #11 specifies, it removes the leading bytes.
func truncateSecret(secret []byte, wanted template) ([]byte, error) {
	size := wanted.numberOr(ckaValueLen, uint64(len(secret)))
	if size == 0 {
		size = uint64(len(secret))
	}
	if size > uint64(len(secret)) {
		return nil, refuse(ckrTemplateInconsistent,
			"CKA_VALUE_LEN requests %d bytes, but the derived secret has only %d", size, len(secret))
	}
	return secret[uint64(len(secret))-size:], nil
}

// keyFor returns the key with the given handle if its type matches m and its permission attribute, such as
// CKA_SIGN, is true. A public key can be used only to verify.
func (a *application) keyFor(handle uint64, m mechanism, permission attributeType) (*object, error) {
	o, err := a.object(handle)
	if err != nil || o.ref == "" { // only the cluster's keys have a ref (NAME@VERSION)
		return nil, ckrKeyHandleInvalid
	}
	if kind, ok := o.value(ckaKeyType); !ok || string(kind) != string(number(m.key)) {
		return nil, refuse(ckrKeyTypeInconsistent, "mechanism %#x does not match the type of key %s: "+
			"check that the application has selected the right key", uint32(m.kind), o.ref)
	}
	if !o.boolOr(permission, false) || (o.class() == ckoPublicKey && permission != ckaVerify) {
		return nil, refuse(ckrKeyFunctionNotPermitted, "key %s does not allow this operation: %s", o.ref,
			hints.For(cause.WrongUsage))
	}
	return o, nil
}
