package transport

import (
	"context"
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"slices"
	"time"
)

const (
	// JoinTokenSecretSize is the length of a join token's secret in bytes.
	JoinTokenSecretSize = 32

	joinTokenHKDFInfo = "keycustodian join token v1"
	joinExporterLabel = "EXPORTER-keycustodian-join"
	joinProofDomain   = "keycustodian join proof v1\x00"
)

// DeriveJoinTokenKey derives a join token's signing key from its 32-byte secret. The log keeps only the
// JoinTokenFingerprint, so reading the log is not enough to join.
func DeriveJoinTokenKey(secret []byte) (ed25519.PrivateKey, error) {
	if len(secret) != JoinTokenSecretSize {
		return nil, fmt.Errorf("transport: token: secret of %d bytes, want %d", len(secret), JoinTokenSecretSize)
	}
	seed, err := hkdf.Key(sha256.New, secret, nil, joinTokenHKDFInfo, ed25519.SeedSize)
	if err != nil {
		return nil, fmt.Errorf("transport: token: %w", err)
	}
	defer clear(seed)
	return ed25519.NewKeyFromSeed(seed), nil
}

// JoinTokenFingerprint returns what stands for a token in the log: the fingerprint
// of its public key.
func JoinTokenFingerprint(secret []byte) (Fingerprint, error) {
	key, err := DeriveJoinTokenKey(secret)
	if err != nil {
		return Fingerprint{}, err
	}
	defer clear(key)
	return FingerprintOf(key.Public())
}

// JoinRequest is a joiner's request after its proof was verified: Peer holds
// the private key of PeerPublicKey, and holds the token's. That the token
// exists, is unused and has not expired is for the handler to check.
type JoinRequest struct {
	Peer             Fingerprint
	PeerPublicKey    []byte // DER SubjectPublicKeyInfo
	TokenFingerprint Fingerprint
	Body             []byte // the joiner's, at most MaxBodySize bytes
}

// JoinHandler answers a joiner with at most MaxBodySize bytes.
type JoinHandler func(ctx context.Context, request JoinRequest) ([]byte, error)

// HandleJoin sets the handler that answers joiners. With nil, as at the start, joiners are
// refused.
func (s *Server) HandleJoin(handler JoinHandler) {
	if handler == nil {
		s.joinHandler.Store(nil)
		return
	}
	s.joinHandler.Store(&handler)
}

// JoinAttempt is one try of a node that is no member yet.
type JoinAttempt struct {
	Network     Network   // nil means TCP()
	Identity    *Identity // the joiner's, under which it will be a member
	Seed        Peer      // a member, as the token names it
	TokenSecret []byte    // the token's, JoinTokenSecretSize bytes
	Body        []byte    // the request, at most MaxBodySize bytes
}

// wireJoinRequest and wireJoinResponse are the two frames of a join.
type wireJoinRequest struct {
	TokenPublicKey []byte `cbor:"1,keyasint"` // Ed25519 public key, 32 bytes
	Signature      []byte `cbor:"2,keyasint"` // 64 bytes over joinProofMessage
	Body           []byte `cbor:"3,keyasint"`
}

type wireJoinResponse struct {
	Code    string `cbor:"1,keyasint"` // empty: success
	Message string `cbor:"2,keyasint"`
	Body    []byte `cbor:"3,keyasint"`
}

// joinProofMessage returns what the token's key signs. exported, 32 bytes of the TLS exporter, binds the
// signature to this session, so that it is worth nothing in another. The exporter does not cover
// the client's certificate, so the joiner's fingerprint is added.
func joinProofMessage(exported []byte, joiner Fingerprint, body []byte) []byte {
	digest := sha256.Sum256(body)
	return slices.Concat([]byte(joinProofDomain), exported, joiner[:], digest[:])
}

func joinChannelBinding(conn *tls.Conn) ([]byte, error) {
	state := conn.ConnectionState()
	return state.ExportKeyingMaterial(joinExporterLabel, nil, 32)
}

// Join asks a member for admission and returns its answer. The server's key is
// checked before anything is sent, and the secret is never sent. A
// *RemoteError is the member's refusal, a *FingerprintError a wrong server.
func Join(ctx context.Context, attempt JoinAttempt) ([]byte, error) {
	answer, err := doJoin(ctx, attempt)
	var remote *RemoteError
	if err != nil && !errors.As(err, &remote) {
		return nil, fmt.Errorf("transport: join at %s: %w", attempt.Seed.Addr, err)
	}
	return answer, err
}

func doJoin(ctx context.Context, attempt JoinAttempt) ([]byte, error) {
	if len(attempt.Body) > MaxBodySize {
		return nil, ErrTooLarge
	}
	key, err := DeriveJoinTokenKey(attempt.TokenSecret)
	if err != nil {
		return nil, err
	}
	defer clear(key)
	network := attempt.Network
	if network == nil {
		network = TCP()
	}
	dialing, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	raw, err := network.Dial(dialing, attempt.Seed.Addr)
	if err != nil {
		return nil, err
	}
	defer raw.Close()
	defer context.AfterFunc(ctx, func() { raw.Close() })()
	conn := tls.Client(raw, clientTLSConfig(attempt.Identity, attempt.Seed, protocolJoin))
	if err := conn.HandshakeContext(dialing); err != nil {
		return nil, err
	}
	exported, err := joinChannelBinding(conn)
	if err != nil {
		return nil, err
	}
	proof := joinProofMessage(exported, attempt.Identity.fingerprint, attempt.Body)
	request, err := encodeCBOR(wireJoinRequest{
		TokenPublicKey: key.Public().(ed25519.PublicKey), Signature: ed25519.Sign(key, proof), Body: attempt.Body,
	})
	if err != nil {
		return nil, err
	}
	if err := writeFrame(conn, request); err != nil {
		return nil, err
	}
	frame, err := readFrame(conn, maxJoinFrameSize+maxErrorFrameSize)
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	if err != nil {
		return nil, err
	}
	return parseJoinResponse(frame)
}

func parseJoinResponse(frame []byte) ([]byte, error) {
	var answer wireJoinResponse
	if err := strictDecMode().Unmarshal(frame, &answer); err != nil {
		return nil, fmt.Errorf("decode answer: %w", err)
	}
	switch {
	case len(answer.Body) > MaxBodySize || len(answer.Message) > maxErrorMessageLen:
		return nil, errors.New("decode answer: out of bounds")
	case answer.Code == "":
		return answer.Body, nil
	case !isValidName(answer.Code, maxErrorCodeLen):
		return nil, errors.New("decode answer: no error code")
	}
	return nil, &RemoteError{answer.Code, answer.Message}
}

// serveJoin reads one request, answers it and closes.
func (s *Server) serveJoin(raw *trackedConn, conn *tls.Conn, joiner Fingerprint) {
	defer conn.Close()
	// Until its proof is verified, a joiner may be anybody. So only a few may be connected at a
	// time, and a newcomer closes the oldest.
	place, err := s.unverifiedJoins.acquire(s.ctx, raw, hostOf(raw.RemoteAddr()))
	if err != nil {
		return
	}
	conn.SetDeadline(time.Now().Add(joinStepTimeout))
	request, err := readJoinRequest(conn, joiner)
	place.release()
	var body []byte
	if err == nil {
		body, err = s.runJoinHandler(request)
	}
	answer := wireJoinResponse{Body: body}
	if err != nil {
		remote := toRemoteError(err)
		answer = wireJoinResponse{Code: remote.Code, Message: remote.Message}
		s.config.Logger.Info("join refused", "peer", joiner.String(), "from", raw.RemoteAddr().String(), "error", err)
	}
	data, err := encodeCBOR(answer)
	if err != nil {
		return
	}
	conn.SetDeadline(time.Now().Add(joinStepTimeout))
	writeFrame(conn, data)
}

func readJoinRequest(conn *tls.Conn, joiner Fingerprint) (JoinRequest, error) {
	frame, err := readFrame(conn, maxJoinFrameSize)
	switch {
	case errors.Is(err, errFrameTooLarge):
		return JoinRequest{}, &RemoteError{CodeTooLarge, "the join request is larger than 1 MiB"}
	case err != nil:
		return JoinRequest{}, &RemoteError{CodeMalformed, "the join request ended early"}
	}
	exported, err := joinChannelBinding(conn)
	if err != nil {
		return JoinRequest{}, err
	}
	request, err := verifyJoinRequest(frame, exported, joiner)
	request.PeerPublicKey = conn.ConnectionState().PeerCertificates[0].RawSubjectPublicKeyInfo
	return request, err
}

// verifyJoinRequest decodes a joiner's frame and verifies its proof.
func verifyJoinRequest(frame, exported []byte, joiner Fingerprint) (JoinRequest, error) {
	var request wireJoinRequest
	if err := strictDecMode().Unmarshal(frame, &request); err != nil {
		return JoinRequest{}, &RemoteError{CodeMalformed, "the join request cannot be read"}
	}
	if len(request.TokenPublicKey) != ed25519.PublicKeySize || len(request.Signature) != ed25519.SignatureSize || len(request.Body) > MaxBodySize {
		return JoinRequest{}, &RemoteError{CodeMalformed, "the join request is out of bounds"}
	}
	if !ed25519.Verify(request.TokenPublicKey, joinProofMessage(exported, joiner, request.Body), request.Signature) {
		return JoinRequest{}, &RemoteError{CodeBadProof, "the join token is not proven on this connection"}
	}
	token, err := FingerprintOf(ed25519.PublicKey(request.TokenPublicKey))
	if err != nil {
		return JoinRequest{}, err
	}
	return JoinRequest{Peer: joiner, TokenFingerprint: token, Body: request.Body}, nil
}

func (s *Server) runJoinHandler(request JoinRequest) ([]byte, error) {
	handler := s.joinHandler.Load()
	if handler == nil {
		return nil, &RemoteError{CodeJoinDisabled, "this node takes no joiners now"}
	}
	busy := &RemoteError{CodeBusy, "too many nodes join at once: try again"}
	select {
	case s.verifiedJoins <- struct{}{}:
		defer func() { <-s.verifiedJoins }()
	default:
		return nil, busy
	}
	select {
	case s.runningJoins <- struct{}{}:
		defer func() { <-s.runningJoins }()
	case <-time.After(joinStepTimeout):
		return nil, busy
	case <-s.ctx.Done():
		return nil, &RemoteError{CodeUnavailable, "the node is closing"}
	}
	ctx, cancel := context.WithTimeout(s.ctx, handlerTimeout)
	defer cancel()
	body, err := (*handler)(ctx, request)
	if err == nil && len(body) > MaxBodySize {
		err = &RemoteError{CodeTooLarge, "the answer is larger than 1 MiB"}
	}
	return body, err
}
