package raftfsm

import "github.com/keycustodian/keycustodian/node/envelope"

var ErrDamaged = errDamaged

func StoreOf(f *FSM) envelope.Store { return keyStore{f} }
