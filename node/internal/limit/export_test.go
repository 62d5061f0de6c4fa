package limit

// Counters lets tests know which member counts for a client.
var Counters = rankMembers
