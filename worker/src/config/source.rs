//! A macro that defines a struct for the settings from one source: either flags and environment, or
//! a file.
//!
//! Every setting is optional. If a source lacks a setting, the value comes from the next source.
//! The macro generates this fallback for every field. Defaults and checks are applied later, after
//! the sources are merged.

/// Defines a struct of settings, and its method `or`. Each field is an `Option`, or another such
/// struct.
#[macro_export]
macro_rules! define_settings {
    ($(#[$meta:meta])* pub struct $name:ident {
        $($(#[$($attribute:tt)*])* pub $field:ident: $type:ident $(<$inner:ty>)?,)*
    }) => {
        $(#[$meta])*
        #[derive(clap::Args, serde::Deserialize, Clone, Debug, Default, PartialEq, Eq)]
        #[serde(default)]
        pub struct $name {
            $($(#[$($attribute)*])* pub $field: $type $(<$inner>)?,)*
        }

        impl $name {
            /// Returns these settings, with each missing value taken from `fallback`.
            pub fn or(self, fallback: Self) -> Self {
                Self { $($field: self.$field.or(fallback.$field)),* }
            }
        }
    };
}
