//go:build rig

// Package rig tests five nodes under load, each on a machine of its own: a container, or namespaces.
package rig

import (
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

func TestMain(m *testing.M) { proctest.Main(m, "") }
