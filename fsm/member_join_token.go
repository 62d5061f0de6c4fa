package fsm

import (
	"github.com/keycustodian/keycustodian/dkek"

	"github.com/keycustodian/keycustodian/internal/text/words"
)

// Token lets one node join, once. Only the fingerprint of its public key is
// kept. Its change key is that fingerprint, 32 bytes.
type Token struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
	Name        string           `cbor:"2,keyasint"`
	Expires     int64            `cbor:"3,keyasint"` // the log's time, Unix milliseconds
	Index       uint64           `cbor:"4,keyasint"`
	// Made says who made it. It ends with that operator's removal. Since command version 8.
	Made *Attribution `cbor:"5,keyasint,omitempty"`
}

func (*Token) table() Table         { return TableTokens }
func (x *Token) primaryKey() string { return string(x.Fingerprint[:]) }

// TokenCreate registers a join token at an operator's request.
type TokenCreate struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
	Name        string           `cbor:"2,keyasint"`
	Expires     int64            `cbor:"3,keyasint"`
}

func (*TokenCreate) Kind() Kind { return KindTokenCreate }

func (b *TokenCreate) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	if err := ValidateName(b.Name); err != nil {
		return Value{}, err
	}
	if b.Fingerprint == (dkek.Fingerprint{}) {
		return Value{}, refuse(BadRequest, "token without a fingerprint")
	}
	if b.Expires <= t.now {
		return Value{}, refuse(Expired, "token %s would have expired already", b.Name)
	}
	if b.Expires-t.now > MaxJoinTokenTTL.Milliseconds() {
		return Value{}, refuse(BadRequest, "token %s: a token lives %v at most", b.Name, words.Duration(MaxJoinTokenTTL))
	}
	if _, ok := t.Token(b.Fingerprint); ok {
		return Value{}, refuse(Exists, "this token exists")
	}
	var expired []*Token
	for x := range t.Tokens() {
		if x.Expires < t.now {
			expired = append(expired, x)
		}
	}
	if err := t.joinTokenQuota(t.now).checkCapacity(); err != nil {
		return Value{}, err
	}
	for _, x := range expired {
		t.removeRow(x)
	}
	token := &Token{Fingerprint: b.Fingerprint, Name: b.Name, Expires: b.Expires, Index: t.logIndex, Made: t.callerAttribution()}
	t.putRow(token)
	t.audit("token create", b.Name, b.Fingerprint.String(), token.auditAttrs())
	return Value{}, nil
}

// TokenRemove revokes a join token.
type TokenRemove struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
}

func (*TokenRemove) Kind() Kind { return KindTokenRemove }

func (b *TokenRemove) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	token, ok := t.Token(b.Fingerprint)
	if !ok {
		return Value{}, refuse(NotFound, "no such token")
	}
	t.removeRow(token)
	t.audit("token remove", token.Name, "", token.auditAttrs())
	return Value{}, nil
}
