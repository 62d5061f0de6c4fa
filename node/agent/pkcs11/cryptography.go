package pkcs11

// This file has the functions that sign, verify and decrypt.

// begin reads the request that begins an operation. Without a mechanism the request cancels
// the operation, and the key is nil.
func (a *application) begin(x *exchange, flag uint64, use attributeType) (*session, mechanism, *object, error) {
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
	if err := x.read(); err != nil {
		return nil, m, nil, err
	}
	if m.kind == noMechanism {
		return s, m, nil, nil
	}
	key, err := a.keyFor(handle, m, use)
	if err == nil && use == ckaSign {
		err = a.checkPair(handle, key)
	}
	return s, m, key, err
}

func (a *application) signInit(x *exchange) error {
	s, m, key, err := a.begin(x, ckfSign, ckaSign)
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return beginSigning(&s.signing, m, key)
}

func (a *application) verifyInit(x *exchange) error {
	s, m, key, err := a.begin(x, ckfVerify, ckaVerify)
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

func (a *application) sign(x *exchange) error { return a.signWith(x, true) }

func (a *application) signFinal(x *exchange) error { return a.signWith(x, false) }

// signWith ends an operation, unless the caller only asks for the length of the signature.
func (a *application) signWith(x *exchange, all bool) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	var data []byte
	if all {
		data = x.in.data()
	}
	to := x.in.capacity()
	if err := x.read(); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	operation := s.signing
	if operation == nil {
		return ckrOperationNotInitialized
	}
	if size := signatureSize(operation.key.public); !to.holds(size) {
		x.out.length(size)
		return nil
	}
	s.signing = nil
	x.ask(operation.key.ref)
	if err := operation.update(data); err != nil {
		return err
	}
	signature, err := operation.sign(x, a.config.Custodian)
	x.out.data(signature, to)
	return err
}

func (a *application) signUpdate(x *exchange) error {
	return a.updateSigning(x, func(s *session) **signing { return &s.signing })
}

func (a *application) verifyUpdate(x *exchange) error {
	return a.updateSigning(x, func(s *session) **signing { return &s.verifying })
}

func (a *application) updateSigning(x *exchange, which func(*session) **signing) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	data := x.in.data()
	if err := x.read(); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	operation := which(s)
	if *operation == nil {
		return ckrOperationNotInitialized
	}
	if err := (*operation).update(data); err != nil {
		*operation = nil
		return err
	}
	return nil
}

func (a *application) verify(x *exchange) error { return a.verifyWith(x, true) }

func (a *application) verifyFinal(x *exchange) error { return a.verifyWith(x, false) }

func (a *application) verifyWith(x *exchange, all bool) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	var data []byte
	if all {
		data = x.in.data()
	}
	signature := x.in.data()
	if err := x.read(); err != nil {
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
	s, m, key, err := a.begin(x, ckfDecrypt, ckaDecrypt)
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

func (a *application) decrypt(x *exchange) error { return a.decryptWith(x, true) }

func (a *application) decryptFinal(x *exchange) error { return a.decryptWith(x, false) }

// decryptWith ends an operation, unless the caller's buffer is too small for the plaintext.
// Its length is known only after the decryption.
func (a *application) decryptWith(x *exchange, all bool) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	var data []byte
	if all {
		data = x.in.data()
	}
	to := x.in.capacity()
	if err := x.read(); err != nil {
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
	if to == noBuffer {
		x.out.length(operation.most())
		return nil
	}
	x.ask(operation.key.ref)
	plain, err := operation.decrypt(x, a.config.Custodian)
	if err != nil || to.holds(len(plain)) {
		s.decrypting = nil
	}
	x.out.data(plain, to)
	return err
}

// decryptUpdate only collects data. It returns no plaintext, because that is authenticated
// only as a whole.
func (a *application) decryptUpdate(x *exchange) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	data, to := x.in.data(), x.in.capacity()
	if err := x.read(); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.decrypting == nil {
		return ckrOperationNotInitialized
	}
	if to == noBuffer {
		x.out.length(0)
		return nil
	}
	if err := s.decrypting.update(data); err != nil {
		s.decrypting = nil
		return err
	}
	x.out.data(nil, to)
	return nil
}

// Flags of C_SessionCancel in addition to those of mechanisms.
const ckfFindObjects uint64 = 0x40

func (a *application) cancel(x *exchange) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	which := x.in.uint64()
	if err := x.read(); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if which&ckfSign != 0 {
		s.signing = nil
	}
	if which&ckfVerify != 0 {
		s.verifying = nil
	}
	if which&ckfDecrypt != 0 {
		s.decrypting = nil
	}
	if which&ckfDigest != 0 {
		s.digesting = nil
	}
	if which&ckfFindObjects != 0 {
		s.searching, s.found = false, nil
	}
	return nil
}
