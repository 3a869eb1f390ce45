package keyspace

// SetMaxLeases lowers the limit for the tests of package keyspace_test.
func (s *Service) SetMaxLeases(n int) { s.writers.MaxLeases = n }

// EnableUserShares sets Config.UserShares.
func (s *Service) EnableUserShares() { s.writers.UserShares = true }
