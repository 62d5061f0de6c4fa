// Package clustertest provides the helpers that the cluster tests of several packages share: common operations on a
// [nodetest.Cluster], API clients, and access to a node's internal components. Only tests import it.
//
// Begin with [Start], which returns a cluster whose devices are ready. [Dial] connects a client to it, and accessors
// such as [LocalOf] and [KeysOf] return the components of a node.
//
// The package imports package node and thus its components. To avoid an import cycle, their tests must use it from an
// external test package, such as keys_test.
package clustertest

import (
	"fmt"
	"reflect"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/audit"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/httpapi"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/share"
)

// LocalOf returns what all parts of a node share.
func LocalOf(n *node.Node) *local.Node { return *field[*local.Node](n) }

// MembersOf returns the part of a node that knows the other members.
func MembersOf(n *node.Node) *members.Manager { return *field[*members.Manager](n) }

// DeviceOf returns the part of a node that uses its device.
func DeviceOf(n *node.Node) *device.Device { return *field[*device.Device](n) }

// KeysOf returns the part of a node that makes and uses keys.
func KeysOf(n *node.Node) *keys.Keys { return field[atomic.Pointer[keys.Keys]](n).Load() }

// PinsOf returns the operator sets that a node has pinned.
func PinsOf(n *node.Node) *approval.PinnedOperators { return *field[*approval.PinnedOperators](n) }

// SharesOf returns the part of a node that keeps its shares.
func SharesOf(n *node.Node) *share.Store { return *field[*share.Store](n) }

// CeremoniesOf returns the part of a node that runs ceremonies.
func CeremoniesOf(n *node.Node) *ceremony.Manager { return *field[*ceremony.Manager](n) }

// ScratchOf returns the part of a node that opens scratch devices.
func ScratchOf(n *node.Node) *ceremony.ScratchManager { return *field[*ceremony.ScratchManager](n) }

// AuditOf returns the audit files of a node.
func AuditOf(n *node.Node) *audit.FileStore { return *field[*audit.FileStore](n) }

// APIOf returns the server of a node's API.
func APIOf(n *node.Node) *httpapi.Server { return *field[*httpapi.Server](n) }

// LifecycleOf returns the interface through which a node's API creates or joins a cluster.
func LifecycleOf(n *node.Node) httpapi.Lifecycle { return *field[httpapi.Lifecycle](APIOf(n)) }

// FilesOf returns the files of a data folder in memory.
func FilesOf(m *node.Memory) *datadir.Memory { return field[datadir.Memory](m) }

// LogOf returns the log and the snapshots of a data folder in memory.
func LogOf(m *node.Memory) *replog.MemoryStores { return field[replog.MemoryStores](m) }

// field returns the address of the only field of type T in the struct to which owner points.
// It uses reflection, so that package node needs no exported name and no hook for tests.
func field[T any](owner any) *T {
	var found []*T
	value := reflect.ValueOf(owner).Elem()
	for i := range value.NumField() {
		if f := value.Field(i); f.Type() == reflect.TypeFor[T]() {
			found = append(found, (*T)(f.Addr().UnsafePointer()))
		}
	}
	if len(found) != 1 {
		panic(fmt.Sprintf("clustertest: %T has %d fields of type %v, want 1", owner, len(found), reflect.TypeFor[T]()))
	}
	return found[0]
}
