package api

// ProfileKind says which call stacks a profile counts.
type ProfileKind string

const (
	ProfileCPU       ProfileKind = "cpu"       // those that run, sampled over some seconds
	ProfileGoroutine ProfileKind = "goroutine" // those of all goroutines, at one moment
)

// MaxProfileSeconds is the duration of the longest CPU profile.
const MaxProfileSeconds = 60

// ProfileRequest asks for a profile of the node's process.
type ProfileRequest struct {
	Kind    ProfileKind `json:"kind"`              // cpu or goroutine
	Seconds int         `json:"seconds,omitempty"` // only for cpu: 1 to 60
}

// Profile has call stacks and their counts, and no memory contents.
type Profile struct {
	Pprof []byte `json:"pprof"` // the file that go tool pprof reads
}
