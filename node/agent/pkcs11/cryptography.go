package pkcs11

// This file has the functions that sign, verify and decrypt.

// readInitRequest reads the request that begins an operation. Without a mechanism the request cancels
// the operation, and the key is nil.
func (a *application) readInitRequest(x *exchange, flag uint64, permission attributeType) (*session, mechanism, *object, error) {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return nil, mechanism{}, nil, err
	}
	m, err := x.in.mechanism(a.offered, flag)
	if err != nil && m.kind == ckmRSAX509 {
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

func (a *application) sign(x *exchange) error { return a.finishSign(x, true) }

func (a *application) signFinal(x *exchange) error { return a.finishSign(x, false) }

// finishSign ends an operation, unless the caller only asks for the length of the signature.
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
	if size := signatureSize(operation.key.public); !buffer.holds(size) {
		x.out.length(size)
		return nil
	}
	s.signing = nil
	x.markForReport(operation.key.ref)
	if err := operation.update(data); err != nil {
		return err
	}
	signature, err := operation.sign(x, a.config.Custodian)
	x.out.data(signature, buffer)
	return err
}

func (a *application) signUpdate(x *exchange) error {
	return a.updateSigning(x, func(s *session) **signing { return &s.signing })
}

func (a *application) verifyUpdate(x *exchange) error {
	return a.updateSigning(x, func(s *session) **signing { return &s.verifying })
}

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

func (a *application) verify(x *exchange) error { return a.finishVerify(x, true) }

func (a *application) verifyFinal(x *exchange) error { return a.finishVerify(x, false) }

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

func (a *application) decrypt(x *exchange) error { return a.finishDecrypt(x, true) }

func (a *application) decryptFinal(x *exchange) error { return a.finishDecrypt(x, false) }

// finishDecrypt ends an operation, unless the caller's buffer is too small for the plaintext.
// Its length is known only after the decryption.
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
	if err != nil || buffer.holds(len(plain)) {
		s.decrypting = nil
	}
	x.out.data(plain, buffer)
	return err
}

// decryptUpdate only collects data. It returns no plaintext, because that is authenticated
// only as a whole.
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
	if buffer == noBuffer {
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

// Flags of C_SessionCancel in addition to those of mechanisms.
const ckfFindObjects uint64 = 0x40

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
