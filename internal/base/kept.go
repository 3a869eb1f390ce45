package base

// KeptAside begins the reason of a replica that has stopped because it may have acknowledged writes that its shard lacks. Only an
// operator may have its data removed.
const KeptAside = "kept aside: "
