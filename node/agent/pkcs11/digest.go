package pkcs11

// This file contains the handlers for C_DigestInit, C_Digest, C_DigestUpdate and C_DigestFinal. They need no key, so
// they do not contact the cluster.
//
// An application is one client connection, and an exchange is one call on it. A handler decodes the call's arguments
// in order from x.in, starting with the session handle, and writes the response to x.out. A malformed request is
// reported by x.endRequest, after the last argument. A capacity is the size of the client's output buffer.

import (
	_ "crypto/sha1" // for crypto.Hash.New
	_ "crypto/sha512"
)

func (a *application) digestInit(x *exchange) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	m, err := x.in.mechanism(a.clientVersion, ckfDigest)
	if err := firstError(err, x.endRequest()); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case m.kind == noMechanism: // a null mechanism cancels the operation
		s.digesting = nil
	case s.digesting != nil:
		return ckrOperationActive
	default:
		s.digesting = m.dataHash.New()
	}
	return nil
}

func (a *application) digest(x *exchange) error {
	handle, data, buffer := x.in.uint64(), x.in.data(), x.in.capacity()
	return a.continueDigest(x, handle, func(s *session) { s.finishDigestLocked(x, data, buffer) })
}

func (a *application) digestUpdate(x *exchange) error {
	handle, data := x.in.uint64(), x.in.data()
	return a.continueDigest(x, handle, func(s *session) { s.digesting.Write(data) })
}

func (a *application) digestFinal(x *exchange) error {
	handle, buffer := x.in.uint64(), x.in.capacity()
	return a.continueDigest(x, handle, func(s *session) { s.finishDigestLocked(x, nil, buffer) })
}

// continueDigest validates the decoded request and calls step with the session locked. It fails if
// the session has no active digest operation.
func (a *application) continueDigest(x *exchange, handle uint64, step func(*session)) error {
	s, err := a.session(handle)
	if err := firstError(err, x.endRequest()); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.digesting == nil {
		return ckrOperationNotInitialized
	}
	step(s)
	return nil
}

// finishDigestLocked hashes data, responds with the digest and ends the operation. If buffer is
// missing or too small, it only responds with the required length. The caller must hold s.mu.
func (s *session) finishDigestLocked(x *exchange, data []byte, buffer capacity) {
	if size := s.digesting.Size(); !buffer.canHold(size) {
		x.out.length(size)
		return
	}
	s.digesting.Write(data)
	x.out.data(s.digesting.Sum(nil), buffer)
	s.digesting = nil
}
