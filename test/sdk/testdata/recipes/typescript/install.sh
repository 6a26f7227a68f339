npm init -y && npm pkg set type=module
npm install "$CLONE/sdk/typescript/concordat.tgz" express@5.3.0 pg@8.23.1 supertest@7.3.2 vite@8.4.6 vitest@5.1.2
