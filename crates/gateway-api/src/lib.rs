//! Translates Gateway API resources into route table rows and status conditions.
