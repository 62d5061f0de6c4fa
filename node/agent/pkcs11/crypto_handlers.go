package pkcs11

// This file contains the handlers that sign, verify and decrypt. An operation starts with an Init
// call. The application then either passes all data in one call (single-part, such as C_Sign), or
// makes any number of Update calls and a Final call (multi-part).
//
// An application is the state of one connected program, and an exchange is one call. A handler decodes the arguments
// from x.in in order, checks for decoding errors with x.endRequest, and writes its results to x.out. Before it uses a
// key in the cluster, it calls x.markForReport, so that the call is logged even if it succeeds.

// readInitRequest decodes and validates the arguments of an Init call, and returns the session, the
// mechanism and the key. The mechanism must have flag, such as ckfSign, and the key's permission attribute,
// such as ckaSign, must be true. A request with a null mechanism cancels the operation, and yields a nil key.
func (a *application) readInitRequest(
	x *exchange, flag uint64, permission attributeType,
) (*session, mechanism, *object, error) {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return nil, mechanism{}, nil, err
	}
	m, err := x.in.mechanism(a.clientVersion, flag)
	if err != nil && m.kind == ckmRSAX509 {
		// OpenSSL's engine libp11 tries raw RSA, which is unsupported, after PSS or OAEP has failed. Repeat the return
		// value of that earlier failure, so that the program sees the original cause.
		err = a.refuseRawRSA(err)
	}
	if err != nil {
		return nil, m, nil, err
	}
	handle := x.in.uint64()
	if err := x.endRequest(); err != nil {
		return nil, m, nil, err
	}
	if m.kind == noMechanism {
		return s, m, nil, nil
	}
	key, err := a.keyFor(handle, m, permission)
	if err == nil && permission == ckaSign {
		// After a rotation, one label can select the private key of one version and the certificate of another.
		// Refuse to sign in that case, because the signature would not verify against the certificate.
		err = a.checkPair(handle, key)
	}
	return s, m, key, err
}

func (a *application) signInit(x *exchange) error {
	s, m, key, err := a.readInitRequest(x, ckfSign, ckaSign)
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return beginSigning(&s.signing, m, key)
}

func (a *application) verifyInit(x *exchange) error {
	s, m, key, err := a.readInitRequest(x, ckfVerify, ckaVerify)
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return beginSigning(&s.verifying, m, key)
}

// beginSigning stores a new signing or verification operation in *operation, or cancels the active
// one if key is nil. The caller must hold the session's mutex.
func beginSigning(operation **signing, m mechanism, key *object) error {
	switch {
	case key == nil:
		*operation = nil
	case *operation != nil:
		return ckrOperationActive
	default:
		*operation = newSigning(m, key)
	}
	return nil
}

// These are the values of the singlePart argument of finishSign, finishVerify and finishDecrypt.
const singlePartCall, multiPartFinal = true, false

func (a *application) sign(x *exchange) error { return a.finishSign(x, singlePartCall) }

func (a *application) signFinal(x *exchange) error { return a.finishSign(x, multiPartFinal) }

// finishSign implements C_Sign if singlePart is true, and C_SignFinal otherwise. If the caller's
// buffer is missing or too small, it responds with the required length and leaves the operation active.
func (a *application) finishSign(x *exchange, singlePart bool) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	var data []byte
	if singlePart {
		data = x.in.data()
	}
	buffer := x.in.capacity()
	if err := x.endRequest(); err != nil {
		return err
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	operation := s.signing
	if operation == nil {
		return ckrOperationNotInitialized
	}
	if size := signatureSize(operation.key.public); !buffer.canHold(size) {
		x.out.length(size)
		return nil
	}
	s.signing = nil
	x.markForReport(operation.key.ref)
	if err := operation.update(data); err != nil {
		return err
	}
	signature, err := operation.sign(x, a.config.Custodian)
	x.out.data(signature, buffer) // the output is discarded if the handler returns an error
	return err
}

func (a *application) signUpdate(x *exchange) error {
	return a.updateSigning(x, func(s *session) **signing { return &s.signing })
}

func (a *application) verifyUpdate(x *exchange) error {
	return a.updateSigning(x, func(s *session) **signing { return &s.verifying })
}

// updateSigning implements C_SignUpdate and C_VerifyUpdate. field selects the session's operation.
func (a *application) updateSigning(x *exchange, field func(*session) **signing) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	data := x.in.data()
	if err := x.endRequest(); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	operation := field(s)
	if *operation == nil {
		return ckrOperationNotInitialized
	}
	if err := (*operation).update(data); err != nil {
		*operation = nil
		return err
	}
	return nil
}

func (a *application) verify(x *exchange) error { return a.finishVerify(x, singlePartCall) }

func (a *application) verifyFinal(x *exchange) error { return a.finishVerify(x, multiPartFinal) }

// finishVerify implements C_Verify if singlePart is true, and C_VerifyFinal otherwise.
func (a *application) finishVerify(x *exchange, singlePart bool) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	var data []byte
	if singlePart {
		data = x.in.data()
	}
	signature := x.in.data()
	if err := x.endRequest(); err != nil {
		return err
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	operation := s.verifying
	if operation == nil {
		return ckrOperationNotInitialized
	}
	s.verifying = nil
	if err := operation.update(data); err != nil {
		return err
	}
	return operation.verify(signature)
}

func (a *application) decryptInit(x *exchange) error {
	s, m, key, err := a.readInitRequest(x, ckfDecrypt, ckaDecrypt)
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case key == nil:
		s.decrypting = nil
	case s.decrypting != nil:
		return ckrOperationActive
	default:
		s.decrypting = &decryption{mechanism: m, key: key}
	}
	return nil
}

func (a *application) decrypt(x *exchange) error { return a.finishDecrypt(x, singlePartCall) }

func (a *application) decryptFinal(x *exchange) error { return a.finishDecrypt(x, multiPartFinal) }

// finishDecrypt implements C_Decrypt if singlePart is true, and C_DecryptFinal otherwise. If the
// caller's buffer is missing or too small, it responds with a length and leaves the operation
// active. The exact length is known only after decryption, so a caller without a buffer receives
// an upper bound.
func (a *application) finishDecrypt(x *exchange, singlePart bool) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	var data []byte
	if singlePart {
		data = x.in.data()
	}
	buffer := x.in.capacity()
	if err := x.endRequest(); err != nil {
		return err
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.decrypting == nil {
		return ckrOperationNotInitialized
	}
	// Work on a copy, because a caller that retries with a larger buffer sends the data again.
	operation := *s.decrypting
	if err := operation.update(data); err != nil {
		s.decrypting = nil
		return err
	}
	if buffer == noBuffer {
		x.out.length(operation.maxPlaintextSize())
		return nil
	}
	x.markForReport(operation.key.ref)
	plain, err := operation.decrypt(x, a.config.Custodian)
	if err != nil || buffer.canHold(len(plain)) {
		s.decrypting = nil
	}
	x.out.data(plain, buffer)
	return err
}

// decryptUpdate buffers part of the ciphertext. It returns no plaintext, because the message can
// be authenticated only as a whole.
func (a *application) decryptUpdate(x *exchange) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	data, buffer := x.in.data(), x.in.capacity()
	if err := x.endRequest(); err != nil {
		return err
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.decrypting == nil {
		return ckrOperationNotInitialized
	}
	if buffer == noBuffer { // the caller only queries the length, and will send the data again
		x.out.length(0)
		return nil
	}
	if err := s.decrypting.update(data); err != nil {
		s.decrypting = nil
		return err
	}
	x.out.data(nil, buffer)
	return nil
}

// ckfFindObjects makes C_SessionCancel cancel a search. Other operations are selected by their mechanism flags.
const ckfFindObjects uint64 = 0x40

// cancel implements C_SessionCancel.
func (a *application) cancel(x *exchange) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	flags := x.in.uint64()
	if err := x.endRequest(); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if flags&ckfSign != 0 {
		s.signing = nil
	}
	if flags&ckfVerify != 0 {
		s.verifying = nil
	}
	if flags&ckfDecrypt != 0 {
		s.decrypting = nil
	}
	if flags&ckfDigest != 0 {
		s.digesting = nil
	}
	if flags&ckfFindObjects != 0 {
		s.searching, s.found = false, nil
	}
	return nil
}
