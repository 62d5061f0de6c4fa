package fsm

import (
	"github.com/keycustodian/keycustodian/dkek"

	"github.com/keycustodian/keycustodian/internal/text/words"
)

// A Token is the row of a join token, which allows one node to join the cluster. An operator
// registers the token with [TokenCreate], and [MemberAdd] consumes it.
//
// The token is a secret from which a signing key is derived. The state stores only the fingerprint
// of its public key, so reading the state is not enough to join. That 32-byte fingerprint is also
// the row key ([Change.Key]).
type Token struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
	Name        string           `cbor:"2,keyasint"`
	Expires     int64            `cbor:"3,keyasint"` // log time, in Unix milliseconds
	Index       uint64           `cbor:"4,keyasint"` // log index at which the token was created

	// Made identifies the operator who created the token. Removing that operator revokes the token.
	// It is recorded from command version 8 on.
	Made *Attribution `cbor:"5,keyasint,omitempty"`
}

func (*Token) table() Table           { return TableTokens }
func (tok *Token) primaryKey() string { return string(tok.Fingerprint[:]) }

// TokenCreate is the command that registers a join token. Only an operator can request it. It also
// removes the tokens that have expired.
type TokenCreate struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"` // fingerprint of the token's public key
	Name        string           `cbor:"2,keyasint"`
	Expires     int64            `cbor:"3,keyasint"` // Unix milliseconds, at most [MaxJoinTokenTTL] ahead
}

// Kind implements [Body].
func (*TokenCreate) Kind() Kind { return KindTokenCreate }

func (b *TokenCreate) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	if err := ValidateName(b.Name); err != nil {
		return Value{}, err
	}
	if b.Fingerprint == (dkek.Fingerprint{}) {
		return Value{}, refuse(BadRequest, "malformed request: the join token's fingerprint is missing")
	}
	if b.Expires <= t.now {
		return Value{}, refuse(Expired, "cannot create join token %s: its expiry time has already passed", b.Name)
	}
	if b.Expires-t.now > MaxJoinTokenTTL.Milliseconds() {
		return Value{}, refuse(BadRequest, "join token %s can be valid for at most %v",
			b.Name, words.Duration(MaxJoinTokenTTL))
	}
	if _, ok := t.Token(b.Fingerprint); ok {
		return Value{}, refuse(Exists, "this join token already exists")
	}

	// Expired tokens do not count towards the quota, so they must be removed to bound the table.
	var expired []*Token
	for token := range t.Tokens() {
		if token.Expires < t.now {
			expired = append(expired, token)
		}
	}
	if err := t.joinTokenQuota(t.now).checkCapacity(); err != nil {
		return Value{}, err
	}
	for _, token := range expired {
		t.removeRow(token)
	}

	token := &Token{
		Fingerprint: b.Fingerprint,
		Name:        b.Name,
		Expires:     b.Expires,
		Index:       t.logIndex,
		Made:        t.callerAttribution(),
	}
	t.putRow(token)
	t.audit("token create", b.Name, b.Fingerprint.String(), token.auditAttrs())
	return Value{}, nil
}

// TokenRemove is the command that revokes a join token. Only an operator can request it.
type TokenRemove struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
}

// Kind implements [Body].
func (*TokenRemove) Kind() Kind { return KindTokenRemove }

func (b *TokenRemove) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	token, ok := t.Token(b.Fingerprint)
	if !ok {
		return Value{}, refuse(NotFound, "no such join token")
	}
	t.removeRow(token)
	t.audit("token remove", token.Name, "", token.auditAttrs())
	return Value{}, nil
}
