package api

// ProfileKind selects the call stacks that a profile records.
type ProfileKind string

const (
	ProfileCPU       ProfileKind = "cpu"       // stacks of running code, sampled over a period
	ProfileGoroutine ProfileKind = "goroutine" // stacks of all goroutines at one moment
)

// MaxProfileSeconds is the maximum duration of a CPU profile.
const MaxProfileSeconds = 60

// ProfileRequest requests a runtime profile of the node's process.
type ProfileRequest struct {
	// Kind is "cpu" or "goroutine".
	Kind ProfileKind `json:"kind"`
	// Seconds is the duration of a CPU profile, from 1 to 60. It applies only to that kind.
	Seconds int `json:"seconds,omitempty"`
}

// Profile is a runtime profile. It contains call stacks and their counts, but no memory contents.
type Profile struct {
	// Pprof is the profile in the format that "go tool pprof" reads.
	Pprof []byte `json:"pprof"`
}
