//! Defines the settings of one source: flags and environment, or a file.
//!
//! Every setting is optional, and one that a source lacks comes from the next source. That rule is the same for all settings, so it is
//! derived from their list. Defaults and checks come later, when the sources are merged.

/// Defines a struct of settings, and its method `or`. Each field is an `Option`, or another such struct.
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
            /// Returns these settings, completed by those of a source with lower precedence.
            pub fn or(self, fallback: Self) -> Self {
                Self { $($field: self.$field.or(fallback.$field)),* }
            }
        }
    };
}
