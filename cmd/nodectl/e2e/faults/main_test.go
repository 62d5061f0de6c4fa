//go:build faults

// Package faults tests nodes that die at a given instant, lose what they write, or lie.
package faults

import (
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

func TestMain(m *testing.M) { proctest.Main(m, proctest.BuildSetting("-tags")) }
